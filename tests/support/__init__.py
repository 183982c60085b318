"""What only our own tests use: fakes, kits, virtual machines, and the simulation with fake stores."""
