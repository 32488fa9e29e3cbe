from decoupled_diloco.kernels.reference import carry_over as carry_over
from decoupled_diloco.kernels.reference import combine as combine
from decoupled_diloco.kernels.reference import copy as copy
from decoupled_diloco.kernels.reference import eliminate as eliminate
from decoupled_diloco.kernels.reference import matmul as matmul
from decoupled_diloco.kernels.reference import outer_step as outer_step
