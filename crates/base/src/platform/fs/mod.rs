//! Files: privacy, identity, durability and disk space.
