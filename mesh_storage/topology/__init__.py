"""Import and export meshes, nodes and routes as CSV, JSON or GraphML. See docs/importing.md for the formats."""

from mesh_storage.topology.exporting import Exported, export_file, export_text
from mesh_storage.topology.files import read_file
from mesh_storage.topology.importing import Counts, Imported, import_file, import_topology
from mesh_storage.topology.records import InvalidFileError, Problem, Record, RowChange, Topology

__all__ = [
    "Counts",
    "Exported",
    "Imported",
    "InvalidFileError",
    "Problem",
    "Record",
    "RowChange",
    "Topology",
    "export_file",
    "export_text",
    "import_file",
    "import_topology",
    "read_file",
]
