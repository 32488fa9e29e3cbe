"""Groups of fragments in processes of their own, beside the leader (docs/scale-out.md)."""
