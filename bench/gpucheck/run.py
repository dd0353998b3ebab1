"""Check kvtier on this machine's GPUs, and compare it with vLLM's own offloading. No GPU has run this yet.

Each part runs in its own process. The report is printed as JSON and kept as report.json in the current
directory. The exit status is 1 if a part fails, cannot run or is left out. The baselines without kvtier do not
affect it, nor do the attention kernels, which a node never launches. All other flags go to vLLM's engine, as in
`run.sh --model MODEL --kv-cache-dtype fp8`.
"""

# Only the parts import more than the standard library, so that a broken environment still gets a report.
import argparse
import contextlib
import ctypes
import gzip
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from pathlib import Path

import contexts
import versions

REPORT_URL = "https://github.com/kvtier/kvtier/issues/new?template=gpu-report.yml"
HERE = Path(__file__).resolve().parent
PARTS = ("device", "dma", "none", "offloading", "kvtier", "kvtier_hbm", "in_place", "attention")
QUICK_PARTS = ("dma", "kvtier")
BASELINES = ("none", "offloading")
PARTS_WITHOUT_VLLM = ("device", "dma", "attention")
PART_TIMEOUT = 1800  # seconds
MODEL_TIMEOUT = 5400  # further seconds, to download, load and compile the user's model
TIMEOUT_PER_GIB = 4  # further seconds, to fill the RAM tier
MIN_RAM_GIB = 8
HBM_MIB = 2048
REHEARSAL_SCALE = 64
PR_SET_CHILD_SUBREAPER = 36

# Of a failed part's log. A worker's error precedes the tracebacks of the other workers, the engine and the part.
LOG_LINES = 300
LOG_BYTES = 128 << 10

# kvtier is on a par with vLLM's offloading within these ratios.
MAX_LOAD_RATIO = 1.1
MIN_DECODE_RATIO = 0.98


def parse_args(argv):
    parser = argparse.ArgumentParser(prog="run.sh", description=__doc__, allow_abbrev=False)
    parser.add_argument("--quick", action="store_true", help="check only DMA and the default path, with one engine")
    parser.add_argument(
        "--tensor-parallel-size",
        "--tensor_parallel_size",
        "-tp",
        type=int,
        choices=(1, 2, 4, 8),
        help="GPUs to use (default: 2, or the only one)",
    )
    parser.add_argument("--ram", type=gibibytes, default=MIN_RAM_GIB, help="size of the RAM tier, such as 512GiB")
    parser.add_argument("--model", help="a model to use instead of the random one")
    parser.add_argument("--only", nargs="+", choices=PARTS, help="repeat these parts; the others count as failed")
    parser.add_argument("--rehearse", action="store_true", help="test this check, on a CPU and a stub driver")
    parser.add_argument("--part", nargs=2, help=argparse.SUPPRESS)  # a child's part and directory
    args, engine_flags = parser.parse_known_args([word for word in argv if word != "--"])
    args.engine_flags = engine_flags
    if args.ram < MIN_RAM_GIB:
        parser.error(f"--ram must be at least {MIN_RAM_GIB}GiB")

    args.scale = REHEARSAL_SCALE if args.rehearse else 1
    args.ram_bytes = (args.ram << 30) // args.scale
    args.library = str(HERE / "libcuda-stub.so") if args.rehearse else ""
    if args.rehearse and not os.path.exists(args.library):
        parser.error("--rehearse needs the stub driver, which only the package for amd64 has")
    return args


def gibibytes(text):
    return int(text.removesuffix("TiB")) << 10 if text.endswith("TiB") else int(text.removesuffix("GiB"))


def check_device(args, attention):
    """Test the node's use of the first GPU, or else the attention kernels."""
    command = [HERE / "check", "-library", args.library, "-scale", str(args.scale), f"-attention={attention}"]
    process = subprocess.run(command, stdout=subprocess.PIPE)
    result = json.loads(process.stdout)
    checks = {"no_errors": process.returncode == 0}
    if attention and not args.rehearse:  # PyTorch cannot use the stub
        checks["compared_with_torch"] = "relerr" in result.get("torch", {})
    return {"checks": checks, **result}


def start_node(part, args, directory):
    """Start a node, which ends with this process's group."""
    import kvtier

    binary = directory / "kvtier"
    binary.write_bytes(gzip.decompress((HERE / "kvtier.gz").read_bytes()))
    binary.chmod(0o700)

    ram_bytes = args.ram_bytes if part.startswith("kvtier") else (MIN_RAM_GIB << 30) // args.scale
    flags = [f"--dir={directory}/data", "--http-listen=off", "--nvme=0", f"--ram={ram_bytes >> 20}MiB"]
    if part in ("kvtier_hbm", "in_place"):
        kind = "host" if args.rehearse else "cuda"
        flags += [f"--hbm={HBM_MIB // args.scale}MiB"]
        flags += [f"--device={kind}:{ordinal}" for ordinal in range(args.tensor_parallel_size)]

    socket = os.environ["KVTIER_SOCKET"] = f"{directory}/kvtier.sock"
    subprocess.Popen([binary, "serve", *flags])
    with kvtier.Client(socket, stall_timeout=30) as client:
        client.wait_ready(120)
    return socket


def check_part(part, args, directory):
    """Run a part in this process. Its result has "checks", which must all be true."""
    if part == "versions":
        return versions.check(args)
    if part in ("device", "attention"):
        return check_device(args, attention=part == "attention")
    if part == "offloading" and (free := shutil.disk_usage("/dev/shm").free) < args.ram_bytes:
        raise OSError(
            f"vLLM's offloading keeps all of --ram in /dev/shm, where {free >> 20} MiB are free: "
            "to compare with it, enlarge /dev/shm, in Docker with --ipc=host"
        )

    import host_memory

    socket = None if part in BASELINES else start_node(part, args, directory)
    if part == "dma":
        return host_memory.check_dma(socket, args.tensor_parallel_size, args.library)

    import compare

    model = str(directory / "model")
    if part == "in_place":
        import vllm_check

        options = {"attention_backend": None, "enforce_eager": True} if args.rehearse else {}
        return vllm_check.compare_with_own_cache(vllm_check.start_engine(model, **options))

    mapped_bytes = host_memory.warm_up(socket, args.ram_bytes) if socket else 0
    if part == "kvtier_hbm":  # the user's model may leave no room for the HBM tier
        llm = compare.start_engine(part, compare.save_model(model, args), [], args)
    else:
        llm = compare.start_engine(part, args.model or compare.save_model(model, args), args.engine_flags, args)
    try:
        return compare.measure(llm, part, args) | {"mapped_bytes": mapped_bytes, "workers": contexts.inspect(llm)}
    finally:
        llm.llm_engine.engine_core.shutdown()  # a killed engine would leave its files in /dev/shm


def run_child(args):
    part, directory = args.part[0], Path(args.part[1])
    try:
        result = check_part(part, args, directory)
        result["failures"] = [name for name, passed in result["checks"].items() if not passed]
    except Exception as e:
        traceback.print_exc()
        result = {"failures": [f"{type(e).__name__}: {e}"]}
    (directory / "result.json").write_text(json.dumps(result))


class LogTail:
    """Copies a part's output to standard error as it arrives, and keeps its end."""

    def __init__(self, pipe):
        self._end = b""
        self._thread = threading.Thread(target=self._copy, args=(pipe,), daemon=True)
        self._thread.start()

    def _copy(self, pipe):
        with pipe:
            while chunk := os.read(pipe.fileno(), 1 << 16):
                self._end = (self._end + chunk)[-LOG_BYTES:]
                with contextlib.suppress(OSError):  # the part must not block because the terminal is gone
                    os.write(sys.stderr.fileno(), chunk)

    def last_lines(self):
        """Return the end of the output. Call it once the part's processes have ended."""
        self._thread.join(5)  # a process that has left the group may keep the pipe open
        lines = self._end.decode(errors="replace").rstrip().split("\n")
        return [line.rstrip("\r").rpartition("\r")[2] for line in lines[-LOG_LINES:]]  # a progress bar's last state


def run_part(part, args):
    """Run a part in a process group of its own, so that no node or worker keeps a GPU afterwards."""
    print(f"== {part}", file=sys.stderr, flush=True)
    start = time.monotonic()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        command = [sys.executable, "-u", __file__, *sys.argv[1:], "--part", part, directory]
        command += [f"--tensor-parallel-size={args.tensor_parallel_size}"]
        child = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True)
        log = LogTail(child.stdout)
        try:
            status = child.wait(PART_TIMEOUT + TIMEOUT_PER_GIB * args.ram + (MODEL_TIMEOUT if args.model else 0))
            result = json.loads(Path(directory, "result.json").read_text())
        except subprocess.TimeoutExpired as e:
            result = {"failures": [f"did not end in {e.timeout:.0f} s"]}
        except (OSError, ValueError):
            result = {"failures": [f"ended with status {status} and no result"]}
        finally:
            has_ended = kill_group(child, timeout=10 + args.ram)
    return result | {"processes_ended": has_ended, "seconds": round(time.monotonic() - start), "log": log.last_lines()}


def kill_group(leader, timeout):
    """End a process group, and give the kernel time to free its memory. Returns whether it has ended in time."""
    start = time.monotonic()
    while (waited := time.monotonic() - start) < timeout:
        try:
            # Python's resource tracker survives SIGTERM, and removes the others' shared memory.
            os.killpg(leader.pid, signal.SIGTERM if waited < 5 else signal.SIGKILL)
        except ProcessLookupError:
            return True

        # The leader's orphans are this process's children, and stay in the group until it reaps them.
        if leader.poll() is not None:
            with contextlib.suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
        time.sleep(0.1)
    return False


def compare_contexts(parts, args):
    """Judge the contexts of each engine with kvtier. If it takes an engine without kvtier to tell, run one."""
    ours = {name: result for name, result in parts.items() if name.startswith("kvtier") and "workers" in result}
    baseline = parts.get("none", {}).get("workers")
    has_tried = "seconds" in parts.get("none", {})
    if not has_tried and any(contexts.foreign(result["workers"]) for result in ours.values()):
        baseline = run_part("none", args).get("workers")

    reasons = {}
    for name, result in ours.items():
        passed, reasons[name] = contexts.judge(result["workers"], baseline)
        if not passed:
            result["failures"].append(reasons[name])
    return reasons


def compare_speed(parts):
    """Compare kvtier's default path with the baselines. Only parts that have passed count."""
    passed = {name: result for name, result in parts.items() if not result["failures"]}
    ours, none, offloading = (passed.get(name) for name in ("kvtier", "none", "offloading"))
    speed = {}
    if ours:
        speed["longest_step_during_load_ms"] = ours["long_load"]["longest_step_ms"]
        speed["load_bandwidth"] = ours["long_load"]["bandwidth"]
    if ours and none:
        speed["decode_vs_none"] = ours["decode_tokens_per_s"] / none["decode_tokens_per_s"]
    if ours and offloading:
        load = speed["load_vs_offloading"] = ours["load_ms"] / offloading["load_ms"]
        decode = speed["decode_vs_offloading"] = ours["decode_tokens_per_s"] / offloading["decode_tokens_per_s"]
        speed["on_a_par"] = load <= MAX_LOAD_RATIO and decode >= MIN_DECODE_RATIO
    return speed


def describe_bandwidth(bandwidth):
    """Return the line about a load's bandwidth. bandwidth is None unless the part "kvtier" has passed."""
    if bandwidth is None:
        return "not measured, because the part kvtier has not passed"
    if "not_measured" in bandwidth:
        return f"not measured, because these conditions were not met: {', '.join(bandwidth['not_measured'])}"
    return (
        f"{bandwidth['alone_gb_per_s']:.3g} GB/s alone, {bandwidth['queued_gb_per_s']:.3g} GB/s while long prompts "
        f"are queued (ratio {bandwidth['queued_vs_alone']:.2g})"
    )


def summarize(parts, context_reasons, args):
    """Return the start of the report."""
    by_part = {part: result["failures"] for part, result in parts.items()}
    attention = by_part.pop("attention", ["skipped"])

    # A baseline that fails says nothing about kvtier. vLLM's offloading refuses some models, for example.
    failures, missing_baselines = [], []
    for part, failed in by_part.items():
        lines = [f"{part}: {failure}" for failure in failed]
        if part in BASELINES and failed != ["skipped"]:
            missing_baselines += lines
        else:
            failures += lines

    form = f"{'quick' if args.quick else 'full'} {'rehearsal without a GPU' if args.rehearse else 'check'}"
    return {
        "verdict": f"{form} {'FAILED' if failures else 'passed'}",
        "send_to": REPORT_URL,
        "failures": failures,
        "missing_baselines": missing_baselines,
        "attention_verdict": "not checked" if attention == ["skipped"] else "FAILED" if attention else "passed",
        "contexts": context_reasons,
        "speed": compare_speed(parts),
        "gpus": args.tensor_parallel_size,
        "arguments": sys.argv[1:],
    }


def run_parts(args):
    """Return the result of each part. If the versions rule out the engines, no other part runs."""
    required = QUICK_PARTS if args.quick else PARTS
    selected = args.only or required
    parts = {}
    if not set(selected) <= set(PARTS_WITHOUT_VLLM):
        parts["versions"] = run_part("versions", args)
        if parts["versions"]["failures"]:
            return parts

    parts |= {part: {"failures": ["skipped"]} for part in required}
    return parts | {part: run_part(part, args) for part in selected}


def main():
    args = parse_args(sys.argv[1:])
    if args.part:
        run_child(args)
        os._exit(0)  # a normal exit can wait forever for vLLM's processes

    # An interrupted run must end its part, and leave no earlier report.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    Path("report.json").write_text("")

    # In a container, process 1 may never reap the nodes that the parts leave behind. So adopt them.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))

    # Some faults show only in a worker whose GPU is not the first.
    os.environ[contexts.LIBRARY_VARIABLE] = args.library
    args.tensor_parallel_size = args.tensor_parallel_size or (2 if contexts.count_gpus() >= 2 else 1)

    parts = run_parts(args)
    summary = summarize(parts, compare_contexts(parts, args), args)
    for result in parts.values():
        if not result["failures"]:
            del result["log"]
    report = json.dumps(summary | {"parts": parts}, indent=2)
    Path("report.json").write_text(report + "\n")
    print(report, flush=True)

    for name, reason in summary["contexts"].items():
        print(f"contexts of {name}: {reason}", file=sys.stderr)
    for reason in summary["missing_baselines"]:
        print(f"not compared with {reason}", file=sys.stderr)
    print(f"load bandwidth: {describe_bandwidth(summary['speed'].get('load_bandwidth'))}", file=sys.stderr)
    print(f"attention kernels: {summary['attention_verdict']}", file=sys.stderr)
    print(summary["verdict"], *summary["failures"], sep="\n  ", file=sys.stderr)
    if not args.rehearse:
        print(f"Please remove any secrets from report.json, and send it to {REPORT_URL}", file=sys.stderr)
    sys.exit(1 if summary["failures"] else 0)


if __name__ == "__main__":
    main()
