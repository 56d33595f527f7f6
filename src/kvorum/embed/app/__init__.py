"""The application's side of `kvorum.embed.local` and `kvorum.embed.join`.

`api` checks the arguments, and provides a client. `supervisor` finds the member's process or starts
it (`process`), sends it the options (`ipc`), and handles its `reports`. `restart_policy` decides
what follows a process. That process is `kvorum.local_store` or `kvorum.autocluster`, which this
package only knows by name.
"""
