"""The Insight service, which shows operators who sends how much, what grows, which members lag
behind, what has changed, and what to do about it.

etcd has no such service. ``proto/insightpb.proto`` defines its methods. All statistics are kept in
memory, and their size is limited. Each member knows only what it has seen itself. The member that
receives a request queries the others and merges the responses, so the service also works without a
quorum.

All of this runs in the member's sidecar process, so that it never delays a client. It reads the
store from the member's files, and the server reports the rest every second
(`kvorum._member.ipc.sidecar_messages`).

Start with `service.py`, which receives the reports and the requests. `handlers/registry.py` lists
the handler for each method. Handlers do not know the service, only the statistics in `state.py`.

Work that no client has requested shares one `cpu_budget`. Reports are always processed, and the
space statistics get the rest. If those fall behind, they catch up from a sample, and are marked as
estimated. Requests and backups are outside the budget.

The recipes interpret their own keys (`kvorum._toolkit.survey`). Queues are found by their
descriptions, and locks through their leases. All users share one count, and get the previous count
with its time once its CPU share is used up. The server writes the caller's readable ranges into the
request, and the handler filters the rows by them. A diagnosis gets its findings about queues in the
same way, after the part that users share.
"""
