"""The three decisions of recovery. They take rings, records and answers, and use no store, network or clock."""
