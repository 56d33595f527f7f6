"""Creates the server's components in dependency order.

`Server._create_components` calls `storage`, `consensus`, `services`, `repair` and `observers`.
Each function creates one group of components and receives the groups created before it, so no
component can be used before it exists. Components that must call later ones receive methods of
`EventDispatcher`. That object is created first, and connected to the components last. Where two
components need each other, a comment says how the cycle is closed.
"""
