"""Type variables for the infrastructure models and an application's subclasses of them."""

from typing import TYPE_CHECKING

from mesh_storage.models.infrastructure import Mesh, Node, Route

if TYPE_CHECKING:  # The defaults make a bare `NodeRepository` mean `NodeRepository[Node]`.
    from typing_extensions import TypeVar

    MeshT = TypeVar("MeshT", bound=Mesh, default=Mesh)
    NodeT = TypeVar("NodeT", bound=Node, default=Node)
    RouteT = TypeVar("RouteT", bound=Route, default=Route)
else:
    from typing import TypeVar

    MeshT = TypeVar("MeshT", bound=Mesh)
    NodeT = TypeVar("NodeT", bound=Node)
    RouteT = TypeVar("RouteT", bound=Route)
