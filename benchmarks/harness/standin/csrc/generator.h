// Random numbers. The state has CUDA's layout, a seed and an offset, on which DTensor relies.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>

#include "state.h"

namespace standin {
struct Generator : c10::GeneratorImpl {
  struct State {
    uint64_t seed = c10::default_rng_seed_val;
    uint64_t offset = 0;
  } state;

  explicit Generator(Device device) : GeneratorImpl(device, c10::DispatchKeySet(dispatch_key)) {}

  uint64_t current_seed() const override { return state.seed; }
  void set_current_seed(uint64_t seed) override { state = {seed, 0}; }
  uint64_t get_offset() const override { return state.offset; }
  void set_offset(uint64_t offset) override { state.offset = offset; }

  uint64_t seed() override {
    set_current_seed(c10::detail::getNonDeterministicRandom());
    return state.seed;
  }

  c10::intrusive_ptr<c10::TensorImpl> get_state() const override {
    auto bytes = at::detail::empty_cpu({sizeof state}, at::kByte);
    memcpy(bytes.data_ptr(), &state, sizeof state);
    return bytes.getIntrusivePtr();
  }

  void set_state(const c10::TensorImpl& bytes) override {
    at::detail::check_rng_state(bytes);
    TORCH_CHECK(bytes.numel() == sizeof state, "RNG state is wrong size");
    memcpy(&state, bytes.data(), sizeof state);
  }

  Generator* clone_impl() const override {
    auto* copy = new Generator(device());
    copy->state = state;
    return copy;
  }

  // Advances the state, and returns a seed for one kernel of the CPU.
  uint64_t next_seed() {
    constexpr uint64_t GOLDEN_RATIO = 0x9E3779B97F4A7C15;
    state.offset += 4;  // CUDA's offsets are multiples of four.
    return (state.seed * GOLDEN_RATIO + state.offset) * GOLDEN_RATIO >> 32;
  }
};

inline Generator* default_generators[MAX_DEVICES];

// While it lives, the CPU's kernels draw for a device's generator. Not all take one as an argument.
class BorrowedCpuGenerator {
 public:
  explicit BorrowedCpuGenerator(Generator& source) { cpu_.set_current_seed(source.next_seed()); }
  ~BorrowedCpuGenerator() { cpu_.set_state(saved_); }

 private:
  at::Generator cpu_ = at::detail::getDefaultCPUGenerator();
  Tensor saved_ = cpu_.get_state();
};
}  // namespace standin
