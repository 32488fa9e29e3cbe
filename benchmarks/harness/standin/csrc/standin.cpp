// Registers the device with PyTorch, and exports the functions that Python calls.
//
// This is the only translation unit, because parsing PyTorch's headers takes most of the build.
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/transformers/attention.h>
#include <torch/library.h>

#include <torch/csrc/distributed/c10d/reducer_timer.hpp>

#include "backend.h"
#include "collectives.h"
#include "copies.h"

namespace standin {
struct Silence : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

static DispatchKey composite_key(const c10::OperatorHandle& op) {
  auto usual = DispatchKey::CompositeExplicitAutograd;
  return op.hasKernelForDispatchKey(usual) ? usual : DispatchKey::CompositeImplicitAutograd;
}

// Takes the place of a fused CUDA kernel, such as a `_foreach` operator's.
static void compose(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  op.callBoxedForDispatchKey(composite_key(op), *stack);
}

static void register_operators() {
  using torch::CppFunction, torch::Library;
  // In a CUDA build, these kernels replace PyTorch's own, which it would warn about.
  Silence silence;
  c10::WarningUtils::WarningHandlerGuard silenced(&silence);
  auto& aten = *new Library(Library::IMPL, "aten", dispatch_key, __FILE__, __LINE__);
  auto& autograd = *new Library(Library::IMPL, "aten", DispatchKey::AutogradCUDA, __FILE__, __LINE__);
  auto& c10d = *new Library(Library::IMPL, "c10d", DispatchKey::BackendSelect, __FILE__, __LINE__);
  auto& dispatcher = c10::Dispatcher::singleton();
  for (auto& each : dispatcher.getAllOpNames()) {
    auto op = dispatcher.findSchema(each);
    if (!op) continue;
    std::string name = c10::toString(each);
    if (!op->hasKernelForDispatchKey(DispatchKey::CPU)) {
      if (name.starts_with("aten::") && op->hasKernelForDispatchKey(dispatch_key) &&
          op->hasKernelForDispatchKey(composite_key(*op))) {
        aten.impl(name.c_str(), CppFunction::makeFromBoxedFunction<compose>());
        // The fused backward kernel has no other form, so autograd must see the parts.
        if (composite_key(*op) == DispatchKey::CompositeImplicitAutograd) {
          autograd.impl(name.c_str(), CppFunction::makeFromBoxedFunction<compose>());
        }
      }
    } else if (name.starts_with("c10d::")) {
      c10d.impl(name.c_str(), CppFunction::makeFromBoxedFunction<communicate>());
    } else if (name.starts_with("aten::")) {
      aten.impl(name.c_str(), only_reshapes(*op) ? CppFunction::makeFromBoxedFunction<reshape>()
                                                 : CppFunction::makeFromBoxedFunction<compute>());
    }
  }
  // The last registration of an operator counts.
  aten.impl("empty.memory_format", TORCH_FN(empty));
  aten.impl("empty_strided", TORCH_FN(empty_strided));
  aten.impl("copy_", TORCH_FN(copy));
  aten.impl("_foreach_copy_", TORCH_FN(foreach_copy));
  aten.impl("record_stream", TORCH_FN(record_stream));
}

extern "C" void install(bool is_cuda, int count, Numbers* shared_numbers, Listener listener) {
  device_type = is_cuda ? c10::kCUDA : c10::kPrivateUse1;
  dispatch_key = is_cuda ? DispatchKey::CUDA : DispatchKey::PrivateUse1;
  num_devices = count;
  numbers = shared_numbers;
  notify = listener;
  c10::impl::registerDeviceGuard(device_type, new Guard);
  c10::SetAllocator(device_type, &device_allocator);
  if (is_cuda) {
    // PyTorch has already made its own hooks, so ours are built in their place.
    static_assert(sizeof(Hooks<at::CUDAHooksInterface>) == sizeof(at::CUDAHooksInterface));
    new ((void*)&at::detail::getCUDAHooks()) Hooks<at::CUDAHooksInterface>;
    // In a CUDA build, attention would ask cuDNN, and DDP's timer would record real events.
    at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(nullptr);
    auto no_timer = [](Device) { return std::unique_ptr<c10d::Timer>(); };
    c10d::TimerRegistry()->Register(c10::kCUDA, no_timer, c10::REGISTRY_PREFERRED);
  } else {
    at::RegisterPrivateUse1HooksInterface(new Hooks<at::PrivateUse1HooksInterface>);
  }
  register_operators();
}

// Python keeps the generator alive.
extern "C" void set_default_generator(Generator* x) { default_generators[x->device().index()] = x; }

// An exception cannot pass through ctypes, so a broken device raises at the next operator.
extern "C" void busy(double seconds) {
  if (!numbers->is_broken) launch(current_stream(Device(device_type)), {}, "busy", seconds);
}

// Returns false if the device is out of memory.
extern "C" bool resize_storage(c10::StorageImpl* storage, size_t size) try {
  c10::DeviceGuard guard(storage->device());
  c10::DataPtr data = device_allocator.allocate(size);
  if (size_t kept = std::min(size, storage->nbytes())) memcpy(data.get(), storage->data(), kept);
  storage->set_data_ptr_noswap(std::move(data));
  storage->set_nbytes(size);
  return true;
} catch (const c10::OutOfMemoryError&) {
  return false;
}
}  // namespace standin
