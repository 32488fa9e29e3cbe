// The device's identity, its counters, and the line back to Python.
#pragma once

#include <ATen/core/Tensor.h>

#include <mutex>

namespace standin {
using at::Tensor;
using c10::Device;
using c10::DeviceIndex;
using c10::DispatchKey;

constexpr int MAX_DEVICES = 8;

// The same fields as `Numbers` in observations.py, which explains them.
struct Numbers {
  double launches, collectives, to_host, to_device, pageable, memory, peak, pinned, devices_used;
  double pinned_rate, pageable_rate, queue_depth, capacity, is_broken;
};

// It takes the GIL, so it must never be called under the mutex.
using Listener = void (*)(const char* kind, const char* what, double seconds);
using Lock = std::lock_guard<std::recursive_mutex>;

inline c10::DeviceType device_type;
inline DispatchKey dispatch_key;
inline int num_devices;
inline Numbers* numbers;
inline Listener notify;
inline std::recursive_mutex mutex;
inline thread_local int current_device = 0;

// Hazards are found under the mutex, and wait here for `check_health`.
inline thread_local const char* pending_hazard = nullptr;

inline int index_of(Device device) { return device.has_index() ? device.index() : current_device; }

// Returns whether the current device had no context yet.
inline bool create_context() {
  Lock lock(mutex);
  int used = int(numbers->devices_used) | 1 << current_device;
  return std::exchange(numbers->devices_used, used) != used;
}

inline bool is_on_device(const Tensor& x) {
  return x.defined() && x.device().type() == device_type;
}

// Reports this thread's hazard, and raises if a test has broken the device.
inline void check_health(const std::string& operation) {
  if (const char* hazard = std::exchange(pending_hazard, nullptr)) {
    notify("hazard", (operation + ": " + hazard).c_str(), 0);
  }
  TORCH_CHECK(!numbers->is_broken, "CUDA error: unspecified launch failure");
}
}  // namespace standin
