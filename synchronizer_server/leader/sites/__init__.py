"""The leader's side of the sites and their relays."""
