"""The default outer optimizer: IsoLoCo for the dense layers, and Nesterov's step for tables."""

from typing import ClassVar

from decoupled_diloco.outer.optimizers.isoloco_wide import MAX_SIDE, IsolocoWide


class IsolocoDense(IsolocoWide):
    """Like `IsolocoWide`, but never flattens a lookup table.

    Only weight decay moves a row that no batch looks up. Flattening would take that for a weak
    direction and amplify it, so the row would shrink many times faster than the script intends.
    """

    defaults: ClassVar = {}
    spares_lookup_tables = True
    # `IsolocoWide` flattens the same bands, but exchanges whole matrices.
    band_side = MAX_SIDE
