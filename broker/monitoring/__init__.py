"""What a broker shows of itself and of what passes through."""
