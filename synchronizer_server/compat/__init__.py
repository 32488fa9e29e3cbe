"""Everything that the synchronizer knows about earlier releases.

These modules convert a file or a message once, where it is read or written. The rest of the package
sees today's values, and asks what a peer can do instead of which release it runs. The only
exception is `core.rules`, which the replay of a tape needs.
"""
