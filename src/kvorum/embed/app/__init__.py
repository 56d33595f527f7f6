"""The application's side of `kvorum.embed.local` and `kvorum.embed.join`.

`api` checks the arguments, and provides a client. `supervisor` finds the member's process or starts
it (`process`), sends it the options (`ipc`), and handles its `reports`. `restart_policy` decides
what follows a process. That process is `kvorum.local_store` or `kvorum.autocluster`, which this
package only knows by name.

The member's process inherits only the environment, and the directories with Python's modules and
installed packages. Its standard error is its connection to the starter until it can send reports,
and then its log.

If a deployment deletes the installation from which that process runs, it asks for a successor.
Applications that can start one respond, and the first gets a head start. Under ``embed.join``, a
node announces its restart, and then checks that no other node has.
"""
