"""The types and SQL of the repositories of meshes, nodes, routes and node states.

They cover the filters and sort orders of listings, label selectors, heartbeats, the removal of nodes, the directions of
routes, and the warning `open_mesh`.
"""
