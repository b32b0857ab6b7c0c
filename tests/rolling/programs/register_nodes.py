"""Register a node in each mesh, and print how the release reports a duplicate name and an ambiguous name."""

from mesh_storage import AlreadyExistsError, ConflictError, MeshStorage, Node

with MeshStorage.open() as storage, storage.begin() as uow:
    for mesh in uow.meshes.page().items:
        node = uow.nodes.put(Node(name="gw", ip_address="::1", mesh_id=mesh.id))
        assert uow.nodes.get_by_name("gw", mesh.id).id == node.id
    try:
        with uow.savepoint():
            uow.nodes.add(Node(name="gw", ip_address="::2", mesh_id=node.mesh_id))
    except AlreadyExistsError as error:
        print(error.constraint)
    try:
        uow.nodes.get_by_name("gw")
    except ConflictError:
        print("ambiguous")
