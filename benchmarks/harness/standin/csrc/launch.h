// Puts one kernel or copy on a stream's timeline.
#pragma once

#include <deque>

#include "device_memory.h"

namespace standin {
struct Operand {
  Tensor tensor;
  bool is_written;
  Tensor alias;  // what the CPU's kernel gets in its place
};

// For each stream, the times at which its latest launches end.
inline auto* launch_queues = new std::deque<double>[MAX_STREAMS];
// Whether further work is part of the previous launch.
inline thread_local bool is_fused = false;

inline void check_order(const Operand& operand, Tick tick) {
  const Tensor& x = operand.tensor;
  Block* block = is_on_device(x) && x.numel() ? block_of(x.storage().data_ptr()) : nullptr;
  if (!block) return;
  size_t begin = x.storage_offset() * x.itemsize();
  size_t extent = at::detail::computeStorageNbytes(x.sizes(), x.strides(), x.itemsize());
  block->check({tick, begin, begin + extent, operand.is_written}, streams[tick.stream]);
}

// Returns the time from which the stream's queue has room for its newest launch.
inline double enqueue(int stream) {
  auto& queue = launch_queues[stream];
  numbers->launches++;
  queue.push_back(streams[stream].time);
  double room_at = 0;
  while (queue.size() > numbers->queue_depth) {
    room_at = queue.front();
    queue.pop_front();
  }
  return room_at;
}

// Returns the moment at which the work ends. It blocks only while the queue is full.
inline Moment launch(int stream, const std::vector<Operand>& operands, const std::string& name,
                     double seconds = 0) {
  std::unique_lock lock(mutex);
  Moment& own = streams[stream];
  own.follow(host);
  own.time = std::max(own.time, now()) + seconds;
  Tick tick{stream, ++own.seen[stream]};
  for (const Operand& operand : operands) check_order(operand, tick);
  double room_at = is_fused ? 0 : enqueue(stream);
  Moment end = own;
  lock.unlock();
  sleep_until(room_at);
  check_health(name);
  return end;
}
}  // namespace standin
