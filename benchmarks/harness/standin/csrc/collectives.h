// Hands the memory of device tensors to a group's backend for the device, which is gloo.
#pragma once

#include <torch/csrc/distributed/c10d/Work.hpp>

#include "operators.h"

namespace standin {
inline c10::intrusive_ptr<c10d::Work> finished_work(const std::vector<Operand>& operands) {
  c10::List<Tensor> outputs;
  for (const Operand& x : operands) {
    if (x.is_written) outputs.push_back(x.tensor);
  }
  auto future = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors());
  future->markCompleted(outputs);
  return c10d::Work::create_from_future(future);
}

inline void communicate(const c10::OperatorHandle& op, c10::DispatchKeySet keys, Stack* stack) {
  keys = keys & c10::DispatchKeySet(c10::DispatchKeySet::FULL_AFTER, DispatchKey::BackendSelect);
  auto& name = op.schema().name();
  if (!keys.has(dispatch_key)) {
    notify("host collective", name.c_str(), 0);
    return op.redispatchBoxed(keys, stack);
  }
  size_t first = stack->size() - op.schema().arguments().size();
  std::vector<Operand> operands;
  for (size_t i = first; i < stack->size(); i++) {
    bool is_output = i == first && name != "c10d::send";
    (*stack)[i] = map_tensors((*stack)[i], [&](const Tensor& x) {
      TORCH_CHECK(is_on_device(x), name, " got tensors of the device and of the CPU");
      return operands.emplace_back(Operand{x, is_output, host_alias(x)}).alias;
    });
  }
  launch(current_stream(operands[0].tensor.device()), operands, name);
  numbers->collectives++;
  op.redispatchBoxed(keys, stack);
  for (size_t i = first; i < stack->size(); i++) {
    (*stack)[i] =
        map_tensors((*stack)[i], [&](const Tensor& x) { return original_of(x, operands); });
  }
  // Two ranks may both send before they receive.
  if (name == "c10d::send" || name == "c10d::recv_") return;
  // Later kernels run at once, so they need the values now.
  stack->back().toCustomClass<c10d::Work>()->wait();
  stack->back() = finished_work(operands);
}
}  // namespace standin
