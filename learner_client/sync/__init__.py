"""The background thread, which joins, reports, pushes and receives updates.

`worker` runs one event loop with all of this work. Begin there, and follow a round through `pusher`
and `watcher`. A `carrier` does their arithmetic, and `routes` moves their bytes. `state_manager`
saves and restores the optimizer, with `recovery` and `donor` as the two ends of a transfer between
learners. docs/protocol.md specifies the messages.
"""
