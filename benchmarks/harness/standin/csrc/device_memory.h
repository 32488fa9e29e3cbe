// Device memory, which is host memory that remembers the streams that have used it.
#pragma once

#include <ATen/EmptyTensor.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>

#include <map>
#include <set>

#include "timeline.h"

namespace standin {
constexpr int POISON = 0xFF;  // NaN in every floating-point type
constexpr size_t ALIGNMENT = 64;

// A kernel's use of the bytes from `begin` up to `end` of a block.
struct Access {
  Tick tick;
  size_t begin, end;
  bool is_write;

  bool conflicts_with(const Access& other) const {
    return (is_write || other.is_write) && begin < other.end && other.begin < end;
  }

  bool supersedes(const Access& old) const {
    bool covers = begin <= old.begin && old.end <= end;
    return covers && tick.stream == old.tick.stream && (is_write || !old.is_write);
  }
};

// One allocation.
struct Block {
  std::shared_ptr<void> data;
  size_t size;
  int home_stream;
  std::vector<Tick> earlier_users;  // of freed memory that this block might have been given
  std::vector<Access> accesses;
  std::set<int> recorded_streams;

  // Notes a hazard unless the access, at that moment of its stream, follows all that it must.
  void check(const Access& access, const Moment& moment) {
    for (Tick tick : std::exchange(earlier_users, {})) {
      if (!moment.is_after(tick))
        pending_hazard = "reuses memory that was freed without record_stream";
    }
    for (const Access& old : accesses) {
      if (access.conflicts_with(old) && !moment.is_after(old.tick)) {
        pending_hazard = "races with another stream";
      }
    }
    std::erase_if(accesses,
                  [&](auto& old) { return host.is_after(old.tick) || access.supersedes(old); });
    accesses.push_back(access);
  }
};

// For each stream, the work that may still use memory which its next allocation could get.
inline auto* users_of_freed = new std::vector<Tick>[MAX_STREAMS];
// The sizes of blocks that were freed after record_stream, by the time when they become reusable.
inline auto& held_back = *new std::multimap<double, size_t>;

inline void free_block(void* context) {
  std::unique_ptr<Block> block(static_cast<Block*>(context));
  Lock lock(mutex);
  for (const Access& x : block->accesses) {
    if (!block->recorded_streams.contains(x.tick.stream))
      users_of_freed[block->home_stream].push_back(x.tick);
  }
  double reusable_at = 0;
  for (int stream : block->recorded_streams) {
    if (stream != block->home_stream) reusable_at = std::max(reusable_at, streams[stream].time);
  }
  if (reusable_at) {
    held_back.emplace(reusable_at, block->size);
  } else {
    numbers->memory -= block->size;
  }
}

inline Block* block_of(const c10::DataPtr& data) { return data.cast_context<Block>(free_block); }

struct DeviceAllocator : c10::Allocator {
  c10::DataPtr allocate(size_t size) override {
    Device device(device_type, current_device);
    if (!size) return {nullptr, device};
    Lock lock(mutex);
    reserve(size);
    int stream = current_stream(device);
    auto& users = users_of_freed[stream];
    std::erase_if(users, [&](Tick x) { return host.is_after(x); });
    std::vector<Tick> earlier = users;  // Another stream may be the first to use the block.
    std::erase_if(users, [&](Tick x) { return streams[stream].is_after(x); });
    void* data = aligned_alloc(ALIGNMENT, (size + ALIGNMENT - 1) / ALIGNMENT * ALIGNMENT);
    memset(data, POISON, size);
    return {data, new Block{{data, free}, size, stream, earlier}, free_block, device};
  }

  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }

  // Like PyTorch's allocator, it waits for blocks that are held back before it gives up.
  static void reserve(size_t size) {
    auto is_full = [&] { return numbers->memory + size > numbers->capacity; };
    while (!held_back.empty() && (held_back.begin()->first <= now() || is_full())) {
      auto oldest = held_back.extract(held_back.begin());
      sleep_until(oldest.key());
      numbers->memory -= oldest.mapped();
    }
    TORCH_CHECK_WITH(OutOfMemoryError, !is_full(), "CUDA out of memory. Tried to allocate ", size,
                     " bytes");
    numbers->memory += size;
    numbers->peak = std::max(numbers->peak, numbers->memory);
    create_context();
  }
};
inline DeviceAllocator device_allocator;

inline Tensor empty(c10::IntArrayRef size, std::optional<at::ScalarType> dtype,
                    std::optional<at::Layout>, std::optional<Device> device, std::optional<bool>,
                    std::optional<at::MemoryFormat> format) {
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_generic(size, &device_allocator, c10::DispatchKeySet(dispatch_key),
                                   c10::dtype_or_default(dtype), format);
}

inline Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef strides,
                            std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
                            std::optional<Device> device, std::optional<bool>) {
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_strided_generic(size, strides, &device_allocator,
                                           c10::DispatchKeySet(dispatch_key),
                                           c10::dtype_or_default(dtype));
}

// It keeps the bytes alive, since gloo's threads may use them after the block has been freed.
inline c10::Storage host_storage(const c10::Storage& storage) {
  using Owner = std::shared_ptr<void>;
  Block* block = block_of(storage.data_ptr());
  auto release = [](void* owner) { delete static_cast<Owner*>(owner); };
  c10::DataPtr data(storage.mutable_data(), block ? new Owner(block->data) : nullptr, release,
                    c10::kCPU);
  return c10::Storage({}, storage.nbytes(), std::move(data), c10::GetCPUAllocator(), true);
}

// A CPU tensor over the same memory.
inline Tensor host_alias(const Tensor& x) {
  c10::Storage storage = is_on_device(x) ? host_storage(x.storage()) : x.storage();
  TORCH_CHECK(storage.nbytes() || !x.numel(),
              "CUDA error: an illegal memory access was encountered");
  Tensor alias = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(DispatchKey::CPU), x.dtype());
  alias.unsafeGetTensorImpl()->set_sizes_and_strides(x.sizes(), x.strides(), x.storage_offset());
  alias._set_conj(x.is_conj());
  alias._set_neg(x.is_neg());
  return alias;
}
}  // namespace standin
