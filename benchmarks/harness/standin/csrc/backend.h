// The two interfaces through which PyTorch reaches a backend's devices, streams and events.
#pragma once

#include "generator.h"
#include "pinned_memory.h"

namespace standin {
struct Guard : c10::impl::DeviceGuardImplInterface {
  using Stream = c10::Stream;

  c10::DeviceType type() const override { return device_type; }
  DeviceIndex deviceCount() const noexcept override { return num_devices; }
  Device getDevice() const override { return Device(device_type, current_device); }
  void uncheckedSetDevice(Device x) const noexcept override { current_device = index_of(x); }

  void setDevice(Device x) const override {
    TORCH_CHECK(x.index() < num_devices, "CUDA error: invalid device ordinal");
    uncheckedSetDevice(x);
  }

  Device exchangeDevice(Device x) const override {
    Device old = getDevice();
    setDevice(x);
    return old;
  }

  void synchronizeDevice(DeviceIndex index) const override {
    Moment all;
    for (int id = 0; id < STREAMS_PER_DEVICE; id++) {
      all.follow(end_of(stream_number(Device(device_type, index), id)));
    }
    wait_for(all, "device");
  }

  static Stream stream(Device x, int id) {
    return Stream(Stream::UNSAFE, Device(device_type, index_of(x)), id);
  }

  Stream getStream(Device x) const override { return stream(x, current_stream_ids[index_of(x)]); }
  Stream getDefaultStream(Device x) const override { return stream(x, 0); }
  Stream getStreamFromGlobalPool(Device x, bool) const override { return getNewStream(x, 0); }
  bool queryStream(const Stream& x) const override { return has_passed(end_of(stream_number(x))); }

  Stream getNewStream(Device x, int) const override {
    static std::atomic<int> count;
    return stream(x, 1 + count++ % (STREAMS_PER_DEVICE - 1));
  }

  Stream exchangeStream(Stream x) const override {
    return stream(x.device(), std::exchange(current_stream_ids[x.device_index()], x.id()));
  }

  void synchronizeStream(const Stream& x) const override {
    wait_for(end_of(stream_number(x)), "stream");
  }

  void recordDataPtrOnStream(const c10::DataPtr& data, const Stream& x) const override {
    Lock lock(mutex);
    if (Block* block = block_of(data)) block->recorded_streams.insert(stream_number(x));
  }

  // A pointer to an event is null until that is recorded.
  struct Event {
    int device;
    Moment moment;
  };

  // CUDA creates a context on the thread's current device for any use of an event.
  static Event& use(void* pointer) {
    Event& event = *static_cast<Event*>(pointer);
    if (event.device != current_device && create_context()) {
      notify("hazard", "an event of another device creates a context on the current one", 0);
    }
    return event;
  }

  static Moment moment_of(void* pointer) {
    if (!pointer) return Moment();
    Event& event = use(pointer);
    Lock lock(mutex);
    return event.moment;
  }

  void record(void** event, const Stream& x, DeviceIndex, c10::EventFlag) const override {
    if (!*event) *event = new Event{x.device_index()};
    Moment& moment = use(*event).moment;
    Lock lock(mutex);
    moment = streams[stream_number(x)];
    moment.time = std::max(moment.time, now());
  }

  bool queryEvent(void* event) const override { return has_passed(moment_of(event)); }
  void synchronizeEvent(void* event) const override { wait_for(moment_of(event), "event"); }

  void block(void* event, const Stream& x) const override {
    order_after(stream_number(x), moment_of(event));
  }

  double elapsedTime(void* from, void* to, DeviceIndex) const override {
    return 1e3 * (moment_of(to).time - moment_of(from).time);
  }

  void destroyEvent(void* event, DeviceIndex) const noexcept override {
    if (event) delete &use(event);
  }
};

inline void record_stream(Tensor& x, c10::Stream stream) {
  Guard().recordDataPtrOnStream(x.storage().data_ptr(), stream);
}

template <class Base>
struct Hooks : Base {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  DeviceIndex deviceCount() const override { return num_devices; }
  DeviceIndex getCurrentDevice() const override { return current_device; }
  bool isPinnedPtr(const void* data) const override { return is_pinned(data); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }

  bool hasPrimaryContext(DeviceIndex x) const override {
    return int(numbers->devices_used) >> x & 1;
  }

  at::Generator getNewGenerator(DeviceIndex x) const override {
    return at::make_generator<Generator>(Device(device_type, x));
  }
};
}  // namespace standin
