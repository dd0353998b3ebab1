package runcmd

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

func TestHiCacheIsRefusedInEverySpelling(t *testing.T) {
	for _, c := range []struct{ flags, file string }{
		{flags: "--enable-hierarchical-cache --hicache-write-policy write_back"},
		{flags: "--enable-hicache --hicache-write-policy=write_back"},
		{flags: "--enable-hic --hicache-w write_back"},
		{flags: "--enable-hier --hicache-write=write_back"},
		{file: "enable_hicache: true\nhicache_write_policy: write_back"},
		{file: "enable-hicache: yes\nenable-hierarchical-cache: false\nhicache-write-policy: write_back"},
		{flags: "--hicache-write-policy write_back", file: "enable-hicache: on\nhicache-write-policy: write_through"},
	} {
		_, err := missingArgs(withConfigFile(t, "sglang serve qwen "+c.flags, c.file))
		if err == nil || !strings.Contains(err.Error(), `"linker_extra_config":{"exclusive":true}`) {
			t.Errorf("%s with file %q: error %v, want the flags of an exclusive linker", c.flags, c.file, err)
		}
	}
}

// followAdvice changes a command as the text of its refusal says. No word may contain a space.
func followAdvice(command []string, advice string) (changed []string) {
	words := func(label string) []string {
		line := regexp.MustCompile(`(?m)^  ` + label + `:.*`).FindString(advice)
		return strings.Fields(strings.ReplaceAll(strings.TrimPrefix(line, "  "+label+":"), "'", ""))
	}
	isRemoved := false
	for _, word := range command {
		if strings.HasPrefix(word, "--") {
			isRemoved = slices.Contains(words("remove"), word)
		}
		if !isRemoved {
			changed = append(changed, word)
		}
	}
	return append(changed, words("add")...)
}

func TestAdvisedFlagsAreAccepted(t *testing.T) {
	const (
		back     = "--enable-hicache --hicache-write-policy write_back --hicache-io-backend direct"
		mooncake = ` --hicache-storage-backend mooncake --hicache-storage-backend-extra-config {"a":1}`
		storage  = " --hicache-storage-backend dynamic --hicache-storage-backend-extra-config " + storageConfig
		salted   = " --unified-cache-external-linker-config " +
			`{"linker":"KvtierLinker","linker_extra_config":{"salt":"a"}}`
	)
	for _, c := range []struct{ flags, want, unwanted string }{
		{"--enable-hierarchical-cache --hicache-ratio 1", "KvtierLinker", "exclusive"},
		{"--enable-hicache --hicache-write-policy write_through_selective", "KvtierLinker", "exclusive"},
		{back, `{"exclusive":true}`, "hicache"},
		{back + " --disaggregation-mode decode", "KvtierLinker", "exclusive"},
		{back + " --dp-size 2", "KvtierLinker", "exclusive"},
		{back + " --tp 8 --attn-dp-size 8", "KvtierLinker", "exclusive"},
		{back + " --tp 8 --attention-data-par 2", "KvtierLinker", "exclusive"},
		{back + mooncake, "KvtierLinker", "exclusive"},
		{back + mooncake, "KvtierLinker", "hicache"},
		{back + salted, `{"exclusive":true,"salt":"a"}`, "hicache"},
		{back + storage + " --dcp-size 8", "KvtierLinker", "hicache"},
		{"--hicache-storage-backend file", "KvtierLinker", "hicache"},
		{back + " --pp-size 2", back + " --pp-size 2" + storage, "linker"},
		{back + mooncake + " --enable-prefill-cp", storage, "mooncake"},
		{"--pp-size 2 --enable-unified-cache-external-linker" + salted, storage, "linker"},
		{"--model Qwen3.8-Flash-Next --enable-unified-cache-external-linker", storage, "linker"},
		{"--model Qwen3.8-Flash-Next " + back, storage, "linker"},
	} {
		command := strings.Fields("sglang serve qwen --page-size 64 " + c.flags)
		_, refusal := missingArgs(command)
		if refusal == nil {
			t.Errorf("%s was accepted", c.flags)
			continue
		}

		advice := refusal.Error()
		if strings.Contains(advice, `"exclusive":true`) != strings.Contains(advice, exclusiveConditions) {
			t.Errorf("%s: exclusive and its conditions must come together: %s", c.flags, advice)
		}

		command = followAdvice(command, advice)
		got := strings.Join(command, " ")
		if added, err := missingArgs(command); err != nil || len(added) > 0 {
			t.Errorf("%s: the advised command %s lacks %q (error %v)", c.flags, got, added, err)
		}
		if !strings.Contains(got, c.want) || strings.Contains(got, c.unwanted) {
			t.Errorf("%s: advised %s, want %s and no %s", c.flags, got, c.want, c.unwanted)
		}
	}
}

func TestAdvisedRAMCoversAllRanksAndStaging(t *testing.T) {
	for flags, want := range map[string]string{
		"--hicache-size 3":                            "--ram 4GiB",   // 2.8 GiB, and a quarter for staging
		"--hicache-size 10 --tp 2 --hicache-ratio 9":  "--ram 21GiB",  // 18.6 and 2 GiB
		"--hicache-size 10 --data-parallel-size 2":    "--ram 21GiB",  // each replica has its own
		"--hicache-size 100 --tp 8 --attn-dp-size 8":  "--ram 752GiB", // 745.1, 5.9 and 1 GiB
		"--hicache-size 100 --tp-size 16 --nnodes 2":  "--ram 752GiB",
		"--hicache-ratio 0.75 --tensor-parallel-si 4": "0.75 times the KV cache of all ranks on this server (4)",
		"--hicache-size 0":                            "2 times the KV cache",
	} {
		_, err := missingArgs(strings.Fields("sglang serve qwen --enable-hicache " + flags))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: error %v, want %q", flags, err, want)
		}
	}
}

// writeModels enters a new directory, and writes each config.json below it. Hugging Face's cache is in "home".
func writeModels(t *testing.T, configs map[string]string) {
	t.Helper()
	t.Chdir(t.TempDir())
	t.Setenv("HF_HUB_CACHE", "")
	t.Setenv("HF_HOME", "home")
	for dir, config := range configs {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(dir, "config.json"), []byte(config), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func TestModelThatTheLinkerCannotCopyGetsTheStorageBackend(t *testing.T) {
	writeModels(t, map[string]string{
		"next":                       `{"architectures":["Qwen4ExpForConditionalGeneration"]}`,
		"renamed":                    `{"architectures":["Qwen4MoeForConditionalGeneration"]}`,
		"ernie":                      `{"architectures":["Ernie5_5_MoeForCausalLM"]}`,
		"Qwen3.8-Flash-Next-Distill": `{"architectures":["Qwen3ForCausalLM"]}`,
	})
	for model, wantsBackend := range map[string]bool{
		"next":                        true,
		"renamed":                     true,
		"ernie":                       true,
		"Qwen/Qwen3.8-Flash-Next-FP8": true, // not downloaded yet
		"Qwen/Qwen3.8-27B":            false,
		"Qwen3.8-Flash-Next-Distill":  false,
	} {
		command := []string{"sglang", "serve", model}
		added, err := missingArgs(command)
		hasBackend, hasLinker := slices.Contains(added, storageConfig), slices.Contains(added, linkerConfig)
		if err != nil || hasBackend != wantsBackend || hasLinker == wantsBackend {
			t.Errorf("%s: added %q (error %v)", model, added, err)
		}
		if notices := sglangNotices(command); (len(notices) > 0) != wantsBackend {
			t.Errorf("%s: notices %q", model, notices)
		}
	}
}

func TestPageSizeIsAddedOnlyWhereHarmless(t *testing.T) {
	const minimax = `{"architectures":["MiniMaxM3SparseForConditionalGeneration"]}`
	writeModels(t, map[string]string{
		"dense":      `{"architectures":["Qwen3ForCausalLM"]}`,
		"mla":        `{"architectures":["KimiK3ForConditionalGeneration"],"text_config":{"kv_lora_rank":512}}`,
		"llama-like": minimax,
		"home/hub/models--acme--sparse/snapshots/1": minimax,
		"home/hub/models--acme--dense/snapshots/1":  `{"architectures":["LlamaForCausalLM"]}`,
	})

	const draft = " --speculative-algo EAGLE --speculative-eagle-topk "
	for args, wantNotice := range map[string]string{
		"dense":                "",
		"--model=acme/dense":   "",
		"Qwen/Qwen3-8B":        "",
		"llama-like":           "MiniMaxM3Sparse",
		"--model acme/sparse":  "MiniMaxM3Sparse",
		"MiniMaxAI/MiniMax-M3": "add --page-size 64 unless",
		"s3://qwen/tuned":      "add --page-size 64 unless",

		"dense --device npu":                           "--device npu",
		"dense --mamba-radix-cache-strategy no_buffer": "--mamba-radix-cache-strategy extra_buffer",
		"dense --linear-attn-backend cutedsl":          "--linear-attn-backend triton",
		"dense --chunked-prefill-size 1000":            "multiple of 64",
		"dense --chunked-prefill-size -1":              "",

		"dense" + draft + "1":                                "--attention-backend",
		"dense" + draft + "1 --attention-backend fa3":        "",
		"mla" + draft + "1":                                  "",
		"mla" + draft + "4":                                  "--attention-backend flashinfer",
		"dense" + draft + "4 --attention-backend flashinfer": "",
		"dense --speculative-algorithm NGRAM":                "--attention-backend flashinfer",
		"dense --speculative-algorithm EAGLE":                "",
		"acme/dense --speculative-algorithm EAGLE":           "--attention-backend flashinfer",
	} {
		command := strings.Fields("sglang serve " + args)
		added, err := missingArgs(command)
		notices := strings.Join(sglangNotices(command), "\n")
		isHarmless := wantNotice == ""
		if err != nil || slices.Contains(added, "--page-size") != isHarmless {
			t.Errorf("%s: added %q (error %v)", args, added, err)
		}
		if !strings.Contains(notices, wantNotice) || (notices == "") != isHarmless {
			t.Errorf("%s: notices %q, want %q", args, notices, wantNotice)
		}
	}
}

func TestCostlyChoicesAreExplained(t *testing.T) {
	for flags, want := range map[string]string{
		"--pp-size 2": "--pp-size rules out kvtier's linker",
		"--hicache-write-policy write_back": `{"exclusive":true},"linker_module_path":"kvtier.sglang"}'; ` +
			exclusiveConditions,
	} {
		notices := sglangNotices(strings.Fields("sglang serve qwen " + flags))
		if len(notices) != 1 || !strings.Contains(notices[0], want) {
			t.Errorf("%s: notices %q, want %q", flags, notices, want)
		}
	}
}
