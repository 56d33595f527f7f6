"""What an application of ``embed.local`` or ``embed.join`` and its member's process agree on.

The application (`kvorum.embed.supervisor`) finds that process or starts it, sends it the options
(`ipc`), and handles its `reports`. `restart_policy` decides what follows a process. The process is
`kvorum._hosting.local_store` or `kvorum._hosting.autocluster`, which the application only knows by
name. `secret_text` and `public_secrets` check the secret of a cluster, for both sides. Nothing here
imports the server, so that an application starts quickly.

The member's process inherits only the environment, and the directories with Python's modules and
installed packages. Its standard error is its connection to the starter until it can send reports,
and then its log.

If a deployment deletes the installation from which that process runs, it asks for a successor.
Applications that can start one respond, and the first gets a head start. Under ``embed.join``, a
node announces its restart, and then checks that no other node has.
"""
