"""Bytes and processor time per node in meshes of 10 to 1,000 nodes with models.

python -m benchmarks.scale [SIZE...]         the simulation of `tests.simulation.scale`
python -m benchmarks.scale.real [NODES]      real nodes on this machine, beside the simulation of as many
"""
