"""Components that request handlers share. Their state is local to one replica."""
