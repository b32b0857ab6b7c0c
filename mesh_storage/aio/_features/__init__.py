"""The I/O and background loops of each feature. Their SQL and types are in `mesh_storage/_features/`."""
