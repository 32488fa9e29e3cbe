// Runs any ATen operator with the CPU's kernel, under the rules of a device.
#pragma once

#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/dispatch/Dispatcher.h>

#include "generator.h"
#include "launch.h"

namespace standin {
using c10::IValue;
using torch::jit::Stack;

inline IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor())
    return value.toTensor().defined() ? IValue(change(value.toTensor())) : value;
  if (!value.isList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, map_tensors(list.get(i), change));
  return list;
}

// The tensor that an alias stands for, or an undefined one.
inline Tensor original_of(const Tensor& alias, const std::vector<Operand>& operands) {
  for (const Operand& x : operands) {
    if (x.alias.is_same(alias)) return x.tensor;
  }
  return {};
}

class OperatorCall {
 public:
  explicit OperatorCall(const c10::OperatorHandle& op) : op_(op), name_(op.schema().name()) {
    // Indexing has this tag, but waits only for a mask.
    bool has_dynamic_shape = op.hasTag(at::Tag::dynamic_output_shape) && name_ != "aten::index";
    waits_ = has_dynamic_shape || op.hasTag(at::Tag::data_dependent_output);
  }

  void run(Stack& stack) {
    auto& arguments = op_.schema().arguments();
    size_t first = stack.size() - arguments.size();
    for (size_t i = 0; i < arguments.size(); i++) {
      stack[first + i] = to_host(stack[first + i], arguments[i]);
    }
    run_cpu_kernel(stack);
    adopt_resized_outputs();
    for (size_t i = first; i < stack.size(); i++) {
      stack[i] = map_tensors(stack[i], [&](const Tensor& x) { return to_device(x); });
    }
    Moment end = launch(current_stream(*device_), operands_, name_);
    if (waits_) wait_for(end, name_.c_str());
  }

 private:
  IValue to_host(const IValue& value, const c10::Argument& argument) {
    if (value.isDevice()) {
      device_ = value.toDevice();
      return Device(c10::kCPU);
    }
    if (value.isGenerator()) {
      generator_ = value.toGenerator();
      return {};
    }
    bool is_written = argument.alias_info() && argument.alias_info()->isWrite();
    bool is_index = value.isOptionalTensorList();
    bool takes_cpu_scalar = !is_written && !value.isList() && name_ != "aten::equal";
    return map_tensors(value, [&](const Tensor& x) {
      bool is_mask = x.scalar_type() == at::kBool && name_ == "aten::index";
      waits_ |= is_index && (x.is_cpu() || is_mask);
      if (x.is_cpu() && (is_index || (takes_cpu_scalar && x.dim() == 0))) return x;
      TORCH_CHECK(x.device() == device_.value_or(x.device()),
                  "Expected all tensors to be on the same device, but ", name_, " got ", *device_,
                  " and ", x.device());
      device_ = x.device();
      return operands_.emplace_back(Operand{x, is_written, host_alias(x)}).alias;
    });
  }

  Generator& generator() const {
    if (!generator_.defined()) return *default_generators[index_of(*device_)];
    auto wanted = device_.value_or(c10::kCPU).type();
    auto found = generator_.device().type();
    TORCH_CHECK(found == wanted, "Expected a '", wanted, "' device type for generator but found '",
                found, "'");
    return *generator_.get<Generator>();
  }

  void run_cpu_kernel(Stack& stack) const {
    std::optional<BorrowedCpuGenerator> borrowed;
    if (op_.hasTag(at::Tag::nondeterministic_seeded)) borrowed.emplace(generator());
    op_.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), &stack);
  }

  void adopt_resized_outputs() {
    for (auto& [tensor, is_written, alias] : operands_) {
      if (!is_written || alias.sizes() == tensor.sizes()) continue;
      Tensor values = alias.clone();
      host_alias(tensor.resize_(alias.sizes())).copy_(values);
    }
  }

  Tensor to_device(const Tensor& result) {
    if (Tensor given = original_of(result, operands_); given.defined()) return given;
    Tensor dense = result.is_non_overlapping_and_dense() ? result : result.contiguous();
    Tensor moved =
        empty_strided(dense.sizes(), dense.strides(), dense.scalar_type(), {}, device_, {});
    if (dense.numel()) host_alias(moved).copy_(dense);
    operands_.push_back({moved, true});
    return moved;
  }

  const c10::OperatorHandle& op_;
  const std::string& name_;
  std::vector<Operand> operands_;
  std::optional<Device> device_;
  at::Generator generator_;
  bool waits_;
};

inline void compute(const c10::OperatorHandle& op, Stack* stack) {
  at::AutoDispatchBelowADInplaceOrView below;
  OperatorCall(op).run(*stack);
}

inline bool only_reshapes(const c10::OperatorHandle& op) {
  auto& results = op.schema().returns();
  auto* alias = results.empty() ? nullptr : results[0].alias_info();
  bool is_view = alias && !alias->isWrite();
  return is_view || op.hasTag(at::Tag::inplace_view) || op.schema().name() == "aten::is_set_to";
}

// Views and resizing touch no values, so the CPU's kernel may have the tensor itself.
inline void reshape(const c10::OperatorHandle& op, Stack* stack) {
  const IValue& self = *(stack->end() - op.schema().arguments().size());
  c10::DeviceGuard guard(self.toTensor().device());
  op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), stack);
}
}  // namespace standin
