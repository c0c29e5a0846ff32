"""Prunes a store in this process."""

from meshnode.storage.pruning import runs_to_prune


def prune(store, **limits):
    selected = runs_to_prune(store, **limits)
    for run, _ in selected:
        store.delete_run(run.run_id)
    return selected
