"""Where replicas and leaders should be. `control` acts on the decisions."""
