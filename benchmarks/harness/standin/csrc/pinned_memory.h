// Pinned memory. As in PyTorch, sizes are rounded up to a power of two, and nothing is given back.
#pragma once

#include <bit>

#include "device_memory.h"

namespace standin {
inline auto& pinned_sizes = *new std::map<const char*, size_t, std::greater<>>;
inline auto& idle_pinned = *new std::multimap<size_t, char*>;

struct PinnedAllocator : c10::Allocator {
  c10::DataPtr allocate(size_t size) override {
    observe({});  // Finished copies release their memory.
    size = std::bit_ceil(std::max(size, ALIGNMENT));
    Lock lock(mutex);
    auto idle = idle_pinned.extract(size);
    char* data = idle ? idle.mapped() : pin(size);
    return {data, data, keep_for_reuse, Device(c10::kCPU)};
  }

  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }

  static char* pin(size_t size) {
    char* data = static_cast<char*>(aligned_alloc(ALIGNMENT, size));
    pinned_sizes[data] = size;
    numbers->pinned += size;
    return data;
  }

  static void keep_for_reuse(void* context) {
    char* data = static_cast<char*>(context);
    Lock lock(mutex);
    idle_pinned.emplace(pinned_sizes[data], data);
  }
};
inline PinnedAllocator pinned_allocator;

inline bool is_pinned(const void* data) {
  Lock lock(mutex);
  auto found = pinned_sizes.lower_bound(static_cast<const char*>(data));
  return found != pinned_sizes.end() && data < found->first + found->second;
}
}  // namespace standin
