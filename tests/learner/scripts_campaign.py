"""Runs generated scripts that were written for one machine: ``make proof-scripts``.

It fails unless all are right. The family "ordinary" runs a script at several sites, and judges the
run's model. The family "chains" restarts one site's script, and compares it with the same script
without the library.
"""

import sys

import click

from tests.support.learner.generated.campaign import options, run_campaign

FAMILIES = ("ordinary", "chains")


@click.command(help=__doc__)
@click.option("--family", "names", multiple=True, type=click.Choice(FAMILIES), default=FAMILIES)
@options
def main(names, **stated):
    are_right = []
    for name in names:
        print(f"\nThe family {name}\n", flush=True)
        are_right.append(run_campaign(name, **stated))
    sys.exit(not all(are_right))


if __name__ == "__main__":
    main()
