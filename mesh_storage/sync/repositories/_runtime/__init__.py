"""The base classes and helpers of the runtime repositories, which execute handwritten SQL."""
