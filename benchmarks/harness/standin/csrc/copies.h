// Copies to, from and between devices.
#pragma once

#include <ATen/core/LegacyTypeDispatch.h>
#include <c10/util/ScopeExit.h>

#include "launch.h"
#include "pinned_memory.h"

namespace standin {
// CUDA's driver buffers uploads from pageable memory of up to this size.
constexpr size_t MAX_BUFFERED_BYTES = 65536;

// Between two devices, the current stream of each waits for that of the other.
inline void launch_device_copy(const Tensor& to, const Tensor& from) {
  int source = current_stream(from.device());
  int target = current_stream(to.device());
  order_after(source, end_of(target));
  order_after(target, launch(source, {{from, false}, {to, true}}, "copy_"));
}

inline void count_transfer(size_t size, bool is_to_host, bool is_direct) {
  Lock lock(mutex);
  (is_to_host ? numbers->to_host : numbers->to_device) += size;
  if (!is_direct) numbers->pageable += size;
}

inline void launch_transfer(const Tensor& to, const Tensor& from, bool non_blocking) {
  bool is_to_host = is_on_device(from);
  int stream = current_stream((is_to_host ? from : to).device());
  Tensor on_host = host_alias(is_to_host ? to : from);
  size_t size = on_host.nbytes();
  bool is_direct = is_pinned(on_host.data_ptr()) && on_host.is_non_overlapping_and_dense();
  double rate = is_direct ? numbers->pinned_rate : numbers->pageable_rate;
  Moment end = launch(stream, {{from, false}, {to, true}}, "copy_", size / rate);
  count_transfer(size, is_to_host, is_direct);
  if (non_blocking && is_direct) {
    Tensor values = on_host.clone();
    if (is_to_host) memset(on_host.data_ptr(), POISON, size);
    Lock lock(mutex);
    transfers.push_back({{stream, end.seen[stream]}, end.time, on_host, values, is_to_host});
  } else if (!non_blocking || is_to_host || size > MAX_BUFFERED_BYTES) {
    wait_for(end, is_to_host ? "copy to host" : "copy to device");
  }
}

inline Tensor& copy(Tensor& to, const Tensor& from, bool non_blocking) {
  if (!to.numel() || to.is_same(from)) return to;
  at::AutoDispatchBelowADInplaceOrView below;
  host_alias(to).copy_(host_alias(from));
  if (is_on_device(to) && is_on_device(from)) {
    launch_device_copy(to, from);
  } else {
    launch_transfer(to, from, non_blocking);
  }
  return to;
}

// It counts as one launch if all tensors are dense and on one device.
inline void foreach_copy(at::TensorList to, at::TensorList from, bool non_blocking) {
  bool can_fuse = true;
  for (size_t i = 0; i < to.size(); i++) {
    can_fuse &= to[i].device() == to[0].device() && from[i].device() == to[0].device();
    can_fuse &= to[i].strides() == from[i].strides() && to[i].is_non_overlapping_and_dense();
  }
  auto reset = c10::make_scope_exit([] { is_fused = false; });
  for (size_t i = 0; i < to.size(); i++) {
    to[i].copy_(from[i], non_blocking);
    is_fused = can_fuse;
  }
}
}  // namespace standin
