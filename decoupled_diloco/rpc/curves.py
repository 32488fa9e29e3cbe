"""Converts a run's curves to and from their message."""

import math

from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.values.curves import Curve, Curves, Point


def curves_to(curves: Curves) -> pb.Curves:
    """Returns the message."""
    return pb.Curves(
        losses=_points_to(curves.training),
        evaluations=[pb.Curve(name=k, points=_points_to(x)) for k, x in curves.evaluations.items()],
        restored_term=curves.restored_term,
        chronicle=curves.chronicle,
    )


def curves_from(message: pb.Curves) -> Curves:
    """Returns the curves of a message, without any that has no points."""
    training = [*map(_point_from, message.losses)]
    return Curves(
        restored_term=message.restored_term,
        chronicle=message.chronicle,
        losses=tuple(x for x in training if not math.isnan(x.value)),
        gaps=tuple(x for x in training if math.isnan(x.value)),
        evaluations={
            x.name: tuple(map(_point_from, x.points)) for x in message.evaluations if x.points
        },
    )


def _points_to(curve: Curve) -> list[pb.CurvePoint]:
    return [
        pb.CurvePoint(global_step=x.global_step, num_tokens=x.num_tokens, value=x.value)
        for x in curve
    ]


def _point_from(message: pb.CurvePoint) -> Point:
    return Point(message.global_step, message.num_tokens, message.value)
