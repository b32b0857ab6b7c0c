"""The readers and writers of the file formats."""
