"""This replica among others: who leads, who is told, and what is handed to the leader."""
