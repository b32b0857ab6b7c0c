"""Execute the calls of repositories, after they have validated their arguments."""
