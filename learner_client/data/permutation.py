"""A pseudorandom permutation that takes constant time and memory."""

from typing import Final

from xxhash import xxh3_64_intdigest

_ROUNDS: Final = 6


class Permutation:
    """A shuffle of ``range(length)``, which is computed for one position at a time.

    A Feistel network permutes the numbers below the next power of four, and is applied again until
    the result is in range. Stored runs depend on the order, so it never changes.
    The numbers of the ``key``, such as a seed and an epoch, select it.
    """

    def __init__(self, length: int, *key: int) -> None:
        self._length = length
        self._half_bits = ((length - 1).bit_length() + 1) // 2
        name = ",".join(map(str, key)).encode()
        self._seeds = [xxh3_64_intdigest(name, number) for number in range(_ROUNDS)]

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, position: int) -> int:
        if not 0 <= position < self._length:
            raise IndexError(position)
        bits = self._half_bits
        mask = (1 << self._half_bits) - 1
        value = int(position)
        while True:
            left = value >> bits
            right = value & mask
            for seed in self._seeds:
                noise = xxh3_64_intdigest(right.to_bytes(8, "little"), seed)
                left, right = right, (left + noise) & mask
            value = left << bits | right
            if value < self._length:
                return value
