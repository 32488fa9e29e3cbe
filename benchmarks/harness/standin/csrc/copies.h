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
inline void copy_between_devices(const Tensor& to, const Tensor& from) {
  host_alias(to).copy_(host_alias(from));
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

inline bool overlap(const Tensor& a, const Tensor& b) {
  auto begin = [](const Tensor& x) { return static_cast<const char*>(x.const_data_ptr()); };
  return begin(a) < begin(b) + b.nbytes() && begin(b) < begin(a) + a.nbytes();
}

// Lets a stream copy from or to pinned memory. Unlike the host, it sees its earlier transfers.
inline void start_transfer(Transfer next, const Tensor& on_device, const Moment& end) {
  Lock lock(mutex);
  std::vector<Tensor> hidden;
  auto precedes = [&](const Transfer& x) {
    return end.is_after(x.tick) && x.pinned.is_alias_of(next.pinned);
  };
  bool depends =
      std::ranges::any_of(transfers, [&](auto& x) { return overlap(x.pinned, next.pinned); });
  for (Transfer& old : transfers) {
    if (!depends || !precedes(old)) continue;
    if (old.is_to_host) {
      complete(old);
      hidden.push_back(old.pinned);
    } else if (next.is_to_host && overlap(old.pinned, next.pinned)) {
      complete(old);
      old.values.reset();
    }
  }
  transfers.remove_if([](const Transfer& x) { return !x.values.defined(); });
  if (next.is_to_host) {
    hidden.push_back(next.pinned.copy_(on_device));
  } else {
    on_device.copy_(next.pinned);
  }
  next.values = next.pinned.clone();
  for (const Tensor& x : hidden) memset(x.data_ptr(), POISON, x.nbytes());
  transfers.push_back(next);
}

inline void copy_with_host(const Tensor& to, const Tensor& from, bool non_blocking) {
  bool is_to_host = is_on_device(from);
  const Tensor& on_device = is_to_host ? from : to;
  Tensor on_host = host_alias(is_to_host ? to : from);
  int stream = current_stream(on_device.device());
  size_t size = on_host.nbytes();
  bool is_direct = is_pinned(on_host.data_ptr()) && on_host.is_non_overlapping_and_dense();
  double rate = is_direct ? numbers->pinned_rate : numbers->pageable_rate;
  Moment end = launch(stream, {{from, false}, {to, true}}, "copy_", size / rate);
  count_transfer(size, is_to_host, is_direct);
  if (is_direct) {
    Tick tick{stream, end.seen[stream]};
    start_transfer({tick, end.time, on_host, {}, is_to_host}, host_alias(on_device), end);
  } else {
    host_alias(to).copy_(host_alias(from));
  }
  bool is_buffered = !is_to_host && size <= MAX_BUFFERED_BYTES;
  if (!non_blocking || !(is_direct || is_buffered)) {
    wait_for(end, is_to_host ? "copy to host" : "copy to device");
  }
}

inline Tensor& copy(Tensor& to, const Tensor& from, bool non_blocking) {
  if (!to.numel() || to.is_same(from)) return to;
  at::AutoDispatchBelowADInplaceOrView below;
  if (is_on_device(to) && is_on_device(from)) {
    copy_between_devices(to, from);
  } else {
    copy_with_host(to, from, non_blocking);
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
