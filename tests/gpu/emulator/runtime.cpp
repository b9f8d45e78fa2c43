// A CUDA runtime whose device memory is host memory; LD_PRELOAD puts it under torch's CUDA wheel.
//
// It is as lazy as CUDA may be, so that a missing wait gives wrong values and not a rare race:
// a copy stays in its stream until somebody waits for it, and fresh memory is NaN.
// Kernels are not its job, see kernels.py.
#include <cuda_runtime_api.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <mutex>
#include <string>
#include <vector>

struct CUstream_st {
  std::deque<std::function<void()>> queued;
  long done = 0;

  long end() const { return done + queued.size(); }
  void run_up_to(long position) {
    while (done < position) {
      auto work = queued.front();
      work();
      queued.pop_front();
      done++;
    }
  }
  void finish() { run_up_to(end()); }
};

struct CUevent_st {
  CUstream_st* stream = nullptr;  // none: never recorded
  long position = 0;
  int queries = 0;

  bool has_happened() const { return !stream || stream->done >= position; }
  void happen() const {
    if (stream) stream->run_up_to(position);
  }
};

namespace {

constexpr int MOST_DEVICES = 8, PINNED = -1;
constexpr size_t DEVICE_BYTES = 8UL << 30, ALIGNMENT = 512;

struct Block {
  size_t size;
  int device;  // or PINNED
};

// Never destroyed: torch still calls the runtime while the process exits.
auto& mutex = *new std::recursive_mutex;
auto& blocks = *new std::map<const char*, Block>;
auto& streams = *new std::deque<CUstream_st>(MOST_DEVICES);  // each device's default one first

int contexts = 0;       // a bit for each device
int slow_queries = 20;  // so often an event says "not yet"
pid_t owner = 0;        // who initialized CUDA; its forks cannot use it
thread_local int current = 0;
thread_local long waits = 0;

// The machine's numbers of the devices that this process sees.
std::vector<std::string> visible_devices() {
  const char* listed = getenv("CUDA_VISIBLE_DEVICES");
  std::string rest = listed ? listed : "0,1,2,3";
  std::vector<std::string> devices;
  while (!rest.empty() && rest[0] != '-') {
    size_t comma = rest.find(',');
    devices.push_back(rest.substr(0, comma));
    rest = comma == std::string::npos ? "" : rest.substr(comma + 1);
  }
  return devices;
}

// As since CUDA 12, anything that is done on a device opens a context there.
void open_context() {
  if (contexts >> current & 1) return;
  contexts |= 1 << current;
  const char* path = getenv("EMULATED_GPUS_LOG");
  if (FILE* log = path ? fopen(path, "a") : nullptr) {
    fprintf(log, "%d %s\n", getpid(), visible_devices().at(current).c_str());
    fclose(log);
  }
}

CUstream_st& stream_of(cudaStream_t stream) {
  open_context();
  bool is_default = !stream || stream == cudaStreamLegacy || stream == cudaStreamPerThread;
  return is_default ? streams[current] : *stream;
}

void finish_all() {
  for (auto& stream : streams) stream.finish();
}

// Null for pageable memory.
const Block* block_of(const void* pointer) {
  auto at = static_cast<const char*>(pointer);
  auto found = blocks.upper_bound(at);
  if (found == blocks.begin()) return nullptr;
  --found;
  return at < found->first + found->second.size ? &found->second : nullptr;
}

void* allocate(size_t size, int device) {
  open_context();
  void* memory = aligned_alloc(ALIGNMENT, size + ALIGNMENT - size % ALIGNMENT);
  blocks[static_cast<char*>(memory)] = {size, device};
  return memset(memory, 0xFF, size);
}

// Every call of the runtime: one at a time, and none in a fork of who has used it.
template <class Body>
cudaError_t call(Body body) {
  std::lock_guard<std::recursive_mutex> lock(mutex);
  if (!owner) owner = getpid();
  if (owner != getpid()) return cudaErrorInitializationError;
  body();
  return cudaSuccess;
}

}  // namespace

extern "C" {

// ---- for kernels.py and the tests

long emulated_waits() { return waits; }  // how often this thread has waited for a device
void emulated_slow_queries(int count) { slow_queries = count; }
void emulated_finish(cudaStream_t stream) {  // a kernel's turn has come: no wait of the caller
  call([&] { stream_of(stream).finish(); });
}

// ---- devices

int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* active) {
  *flags = 0;
  *active = contexts >> device & 1;
  return 0;
}
cudaError_t cudaGetLastError() { return cudaSuccess; }
cudaError_t cudaDriverGetVersion(int* version) {
  return call([&] { *version = CUDART_VERSION; });
}
cudaError_t cudaGetDeviceCount(int* count) {
  cudaError_t error = call([&] { *count = visible_devices().size(); });
  return error ? error : *count ? cudaSuccess : cudaErrorNoDevice;
}
cudaError_t cudaGetDevice(int* device) {
  return call([&] { *device = current; });
}
cudaError_t cudaSetDevice(int device) {
  if (device >= static_cast<int>(visible_devices().size())) return cudaErrorInvalidDevice;
  return call([&] {
    current = device;
    open_context();
  });
}
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int) {
  return call([&] {
    *properties = {};
    strcpy(properties->name, "Emulated GPU");
    properties->major = 9;
    properties->totalGlobalMem = DEVICE_BYTES;
    properties->multiProcessorCount = 1;
    properties->warpSize = 32;
  });
}
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) {  // clock rates and the like
  return call([&] { *value = 1000; });
}
cudaError_t cudaDeviceSynchronize() {
  waits++;
  return call(finish_all);
}
cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t) {
  fputs("emulated GPU: a CUDA kernel was launched, which kernels.py has let through\n", stderr);
  abort();
}

// ---- memory

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  return call([&] { *free = *total = DEVICE_BYTES; });
}
cudaError_t cudaMalloc(void** pointer, size_t size) {
  return call([&] { *pointer = allocate(size, current); });
}
cudaError_t cudaHostAlloc(void** pointer, size_t size, unsigned) {
  return call([&] { *pointer = allocate(size, PINNED); });
}
cudaError_t cudaFree(void* pointer) {
  return call([&] {
    finish_all();
    blocks.erase(static_cast<char*>(pointer));
    free(pointer);
  });
}
cudaError_t cudaFreeHost(void* pointer) { return cudaFree(pointer); }
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  return call([&] {
    *attributes = {};
    if (const Block* block = block_of(pointer)) {
      attributes->type = block->device == PINNED ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
      attributes->device = block->device == PINNED ? 0 : block->device;
    }
  });
}
cudaError_t cudaMemsetAsync(void* to, int value, size_t size, cudaStream_t stream) {
  return call([&] { stream_of(stream).queued.push_back([=] { memset(to, value, size); }); });
}
cudaError_t cudaMemcpyAsync(
    void* to, const void* from, size_t size, cudaMemcpyKind, cudaStream_t stream) {
  return call([&] {
    auto& queued = stream_of(stream).queued;
    if (block_of(from)) {
      queued.push_back([=] { memmove(to, from, size); });
    } else {  // pageable memory is read at once
      std::string staged(static_cast<const char*>(from), size);
      queued.push_back([=] { memcpy(to, staged.data(), size); });
    }
    if (!block_of(to)) cudaStreamSynchronize(stream);  // and written while the caller waits
  });
}

// ---- streams; none is ever captured into a graph

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  return call([&] { *least = 0, *greatest = -3; });
}
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
  return call([&] { *stream = &streams.emplace_back(); });
}
cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  waits++;
  return call([&] { stream_of(stream).finish(); });
}
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  return call([&] { stream_of(stream).queued.push_back([then = *event] { then.happen(); }); });
}
cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  return call([&] { *status = cudaStreamCaptureStatusNone; });
}
cudaError_t cudaStreamGetCaptureInfo(
    cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long*, cudaGraph_t*,
    const cudaGraphNode_t**,
#if CUDART_VERSION >= 13000
    const cudaGraphEdgeData**,
#endif
    size_t*) {
  return cudaStreamIsCapturing(stream, status);
}
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }

// ---- events

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  return call([&] { *event = new CUevent_st; });
}
cudaError_t cudaEventDestroy(cudaEvent_t event) {
  return call([&] { delete event; });
}
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  return call([&] {
    auto& into = stream_of(stream);
    into.queued.push_back([] {});
    *event = {&into, into.end(), 0};
  });
}
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}
cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  return call([&] {
    waits += !event->has_happened();
    event->happen();
  });
}
cudaError_t cudaEventQuery(cudaEvent_t event) {
  bool is_ready = false;
  cudaError_t error = call([&] {
    is_ready = event->has_happened() || event->queries++ >= slow_queries;
    if (is_ready) event->happen();
  });
  return error ? error : is_ready ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaEventElapsedTime(float* ms, cudaEvent_t, cudaEvent_t) {
  return call([&] { *ms = 1; });
}

}  // extern "C"
