"""Every kind of run on one mesh, under faults: a fixed matrix, seeded chaos, and the checker that judges both."""
