// When the work of each stream ends, and what the host and the other streams know of it.
//
// Values are computed at once. Only time and order are simulated, the latter with vector clocks.
#pragma once

#include <list>
#include <thread>

#include "state.h"

namespace standin {
constexpr int STREAMS_PER_DEVICE = 33;  // PyTorch's pool, and the default stream
constexpr int MAX_STREAMS = MAX_DEVICES * STREAMS_PER_DEVICE;

// The n-th piece of work of a stream.
struct Tick {
  int stream;
  uint32_t number;
};

// The time at which some work ends, and how much of each stream is certain to be over by then.
struct Moment {
  double time = 0;
  uint32_t seen[MAX_STREAMS] = {};

  bool is_after(Tick tick) const { return tick.number <= seen[tick.stream]; }

  void follow(const Moment& other) {
    time = std::max(time, other.time);
    for (int i = 0; i < MAX_STREAMS; i++) seen[i] = std::max(seen[i], other.seen[i]);
  }
};

// A copy from or to pinned memory that the host has not waited for.
struct Transfer {
  Tick tick;
  double end_time;
  Tensor pinned;
  Tensor values;
  bool is_to_host;
};

inline Moment streams[MAX_STREAMS];
inline Moment host;
inline thread_local int current_stream_ids[MAX_DEVICES] = {};
// Global containers are leaked, because tensors may outlive static destructors.
inline auto& transfers = *new std::list<Transfer>;

inline int stream_number(Device device, int id) {
  return index_of(device) * STREAMS_PER_DEVICE + id;
}

inline int stream_number(const c10::Stream& x) { return stream_number(x.device(), x.id()); }

inline int current_stream(Device x) { return stream_number(x, current_stream_ids[index_of(x)]); }

inline Moment end_of(int stream) {
  Lock lock(mutex);
  return streams[stream];
}

inline void order_after(int stream, const Moment& moment) {
  Lock lock(mutex);
  streams[stream].follow(moment);
}

inline double now() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

// Returns the seconds slept.
inline double sleep_until(double time) {
  double seconds = std::max(0.0, time - now());
  std::this_thread::sleep_for(std::chrono::duration<double>(seconds));
  return seconds;
}

inline void complete(const Transfer& x) {
  if (x.is_to_host) {
    memcpy(x.pinned.data_ptr(), x.values.data_ptr(), x.values.nbytes());
  } else if (memcmp(x.pinned.data_ptr(), x.values.data_ptr(), x.values.nbytes())) {
    pending_hazard = "pinned memory was changed while a copy may have been reading it";
  }
}

// The host learns that a moment has passed. Only now do copies into pinned memory show.
inline void observe(const Moment& moment) {
  std::list<Transfer> completed;  // Freed after the lock, since a storage may own a Python object.
  Lock lock(mutex);
  host.follow(moment);
  for (auto next = transfers.begin(); next != transfers.end();) {
    auto x = next++;
    bool is_abandoned = x->end_time <= now() && x->pinned.storage().use_count() == 1;
    if (host.is_after(x->tick) || is_abandoned) {
      complete(*x);
      completed.splice(completed.end(), transfers, x);
    }
  }
}

inline void wait_for(const Moment& moment, const char* what) {
  double seconds = sleep_until(moment.time);
  observe(moment);
  notify("wait", what, seconds);
  check_health(what);
}

inline bool has_passed(const Moment& moment) {
  bool is_over = moment.time <= now();
  if (is_over) observe(moment);
  check_health("query");
  return is_over;
}
}  // namespace standin
