package runcmd

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestMissingArgs(t *testing.T) {
	const (
		hash      = "--prefix-caching-hash-algo sha256_cbor"
		connector = `{"kv_connector":"KvtierConnector","kv_connector_module_path":"kvtier.vllm",` +
			`"kv_load_failure_policy":"recompute","kv_role":"kv_both"}`
		transfer = "--kv-transfer-config " + connector
		vllm     = hash + " " + transfer
		backend  = "--enable-unified-cache-external-linker --unified-cache-external-linker-backend dynamic"
		config   = `--unified-cache-external-linker-config {"linker":"KvtierLinker",` +
			`"linker_module_path":"kvtier.sglang"}`
		linker = backend + " " + config
		sglang = "--page-size 64 " + linker
		multi  = `{"kv_connector":"MultiConnector","kv_role":"kv_both","kv_connector_extra_config":` +
			`{"connectors":[` + connector + `]}`
		dotted   = " --kv-transfer-config.kv_role=kv_both"
		salted   = `{"kv_connector_extra_config":{"kvtier.salt":"a"}}`
		lostSalt = "discard kv-transfer-config.kv_connector_extra_config.kvtier.salt,"
		storage  = "--hicache-storage-backend dynamic " +
			`--hicache-storage-backend-extra-config {"class_name":"KvtierHiCache"}`
		addedStorage = "--page-size 64 --enable-hierarchical-cache --hicache-storage-backend dynamic " +
			"--hicache-storage-backend-extra-config " + storageConfig
	)
	for _, c := range []struct{ command, file, want, wantErr string }{
		{command: "vllm serve m", want: vllm},
		{command: "/opt/venv/bin/vllm serve m --port 1", want: vllm},
		{command: "python3 /opt/venv/bin/vllm serve m", want: vllm},
		{command: "/bin/python3.12 -u -X dev -Wignore -m vllm.entrypoints.openai.api_server", want: vllm},
		{command: "python -um vllm.entrypoints.cli.main serve m", want: vllm},
		{command: "python -mvllm.entrypoints.launchers.api_server.entry", want: vllm},
		{command: "python -m sglang.launch_server --model-path qwen", want: sglang},
		{command: "sglang serve qwen", want: sglang},

		{command: "vllm bench serve"},
		{command: "vllm"},
		{command: "env vllm serve m"},
		{command: "python -m"},
		{command: "python -m vllm.entrypoints.cli.main chat"},
		{command: "python train.py -m sglang.launch_server"},
		{command: "python -c pass -m sglang.launch_server"},

		{command: "vllm serve m " + vllm},
		{command: "vllm serve m --prefix_caching_hash_algo=sha256", want: transfer},
		{command: "vllm serve m --prefix-caching-hash sha256", want: transfer},
		{command: "vllm serve m --kv_transfer_config=" + strings.Replace(connector, "both", "producer", 1), want: hash},
		{
			command: "vllm serve m --kv_transfer_config.kv_connector KvtierConnector --kv-transfer-config.kv_role=x",
			want: hash + " --kv-transfer-config.kv_connector_module_path=kvtier.vllm" +
				" --kv-transfer-config.kv_load_failure_policy=recompute",
		},
		{command: "vllm serve m --kv-transfer-config " + multi + `,"kv_load_failure_policy":"recompute"}`, want: hash},
		{command: "vllm serve m --kv-transfer-config " + multi + "}", wantErr: `"kv_load_failure_policy":"recompute"`},
		{command: "vllm serve m --kv-transfer-config.kv_connector=NixlConnector", wantErr: "selects NixlConnector"},
		{command: "vllm serve m --kv-transfer-config.kv_load_failure_policy fail", wantErr: `"recompute"`},
		{command: `vllm serve m --kv-transfer-config {"kv_role":"kv_both"}`, wantErr: `"KvtierConnector"`},
		{command: "vllm serve m --kv-transfer-config {", wantErr: "not a JSON object"},
		{command: "vllm serve m --kv-offloading-size 4", wantErr: "--kv-offloading-size"},
		{command: "vllm serve m", file: "prefix_caching_hash_algo: sha256", want: transfer},
		{command: "vllm serve m", file: "kv-transfer-config: '" + connector + "'", want: hash},
		{command: "vllm serve m", file: "kv-transfer-config:\n  kv_connector: Other", wantErr: "selects Other"},
		{command: "vllm serve m " + transfer, file: "kv-transfer-config:\n  kv_connector: Other", want: hash},
		{command: "vllm serve m --config /missing.yaml", wantErr: "/missing.yaml"},

		{command: "vllm serve m --kv-transfer-config " + salted + dotted, wantErr: lostSalt},
		{command: "vllm serve m --kv_transfer_config " + salted + " " + transfer, wantErr: lostSalt},
		{command: "vllm serve m" + dotted, file: "kv-transfer-config: " + salted, wantErr: lostSalt},
		{command: "vllm serve m " + transfer, file: "kv-transfer-config: " + salted, wantErr: lostSalt},
		{command: "vllm serve m --kv-transfer.kv_connector_extra_config.kvtier.salt=a", wantErr: "in full"},
		{
			command: "vllm serve m " + strings.Replace(transfer, "}", `,"kv_connector_extra_config":{"kvtier":{"salt":"b"}}}`, 1),
			file:    "kv-transfer-config: " + salted,
			want:    hash,
		},
		{
			command: "sglang serve qwen " + config,
			file:    "unified-cache-external-linker-config: {linker_extra_config: {salt: a}}",
			wantErr: "linker_extra_config.salt",
		},

		{command: "sglang serve qwen", file: "enable-hierarchical-cache: no", want: sglang},
		{command: "sglang serve qwen --page-size=16", want: linker},
		{command: "sglang serve qwen --page-size 1 " + config, want: backend},
		{command: "sglang serve qwen", file: "page_size: 16\nenable-lmcache: false", want: linker},
		{command: "sglang serve qwen", file: "enable-unified-cache-external-linker: false", wantErr: "turns off"},
		{command: "sglang serve qwen --unified-cache-external-linker-backend mooncake", wantErr: "selects mooncake"},
		{command: "sglang serve qwen --unified-cache-external-linker-config {}", wantErr: "KvtierLinker"},
		{command: "sglang serve qwen --enable-hierarchical-cache", wantErr: "--enable-hierarchical-cache"},
		{command: "sglang serve qwen --enable-hierarchical-cache " + storage, want: "--page-size 64"},
		{command: "sglang serve qwen --enable-hicache " + storage, want: "--page-size 64"},
		{command: "sglang serve qwen --disaggregation-mode decode " + storage, want: "--page-size 64"},
		{command: "sglang serve qwen " + storage, wantErr: "without --enable-hierarchical-cache"},
		{command: "sglang serve qwen --enable-hierarchical-cache " + storage + " " + config, wantErr: "does not read"},
		{command: `sglang serve qwen --hicache-storage-backend-extra-config {"salt":"a"}`, wantErr: "does not read"},

		{command: "sglang serve qwen --tp 8 --dcp-size 8 --pp-size 1 --attn-cp-size 1", want: sglang},
		{command: "sglang serve qwen --pp-size 2", want: addedStorage},
		{
			command: "sglang serve qwen --attn-cp-size 8 --enable-dsa-cache-layer-split",
			want:    addedStorage + " --hicache-mem-layout layer_first",
		},
		{
			command: "sglang serve qwen --attn-cp-size 8 --enable-dsa-cache-layer-split --hicache-mem-layout page_first",
			wantErr: "only with --hicache-mem-layout layer_first",
		},
		{command: "sglang serve qwen --pipeline-par=2", want: addedStorage},
		{command: "sglang serve qwen", file: "pipeline_parallel_size: 2", want: addedStorage},
		{command: "sglang serve qwen --pp-size 1", file: "pipeline_parallel_size: 2", want: sglang},
		{command: "sglang serve qwen --attention-context-parallel-size 8", want: addedStorage},
		{command: "sglang serve qwen --enable-prefill-cp", want: addedStorage},
		{command: "sglang serve qwen --enable-unified-memory", want: addedStorage},
		{command: "sglang serve qwen --pp-size 2 --enable-hicache " + storage, want: "--page-size 64"},
		{command: "sglang serve qwen --pp-size 2 --decode-context-parallel-size 8", wantErr: "cannot cache"},
		{command: "sglang serve qwen --pp-size 2 --dcp-size 8 --enable-hicache " + storage, wantErr: "cannot cache"},
		{command: "sglang serve qwen --pp-size 2 --disable-radix-cache", wantErr: "--disable-radix-cache rules out"},
		{command: "sglang serve qwen --enable-kv-cache-sharding", wantErr: "rules out both"},
	} {
		added, err := missingArgs(withConfigFile(t, c.command, c.file))
		if c.wantErr != "" {
			if err == nil || !strings.Contains(err.Error(), c.wantErr) {
				t.Errorf("%s with file %q: error %v, want %q", c.command, c.file, err, c.wantErr)
			}
		} else if got := strings.Join(added, " "); err != nil || got != c.want {
			t.Errorf("%s with file %q:\ngot  %s (error %v)\nwant %s", c.command, c.file, got, err, c.want)
		}
	}
}

// withConfigFile splits a command into words, and gives it a --config file with the given text, if there is any.
func withConfigFile(t *testing.T, command, text string) []string {
	t.Helper()
	if text == "" {
		return strings.Fields(command)
	}
	path := filepath.Join(t.TempDir(), "engine.yaml")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return append(strings.Fields(command), "--config", path)
}
