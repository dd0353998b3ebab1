package runcmd

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// SGLang's default page is often one token, which makes every token a block. But a given --page-size also replaces the
// size that SGLang would choose for a model, changes its choice of kernels, and stops some engines from starting.
// So run adds one only if it knows the model, and neither that nor a flag needs another size.

// pageTokens is the page size that run adds.
const pageTokens = 64

// SGLang's flags that decide on the page size.
const (
	pageSizeFlag        = "page-size"
	modelFlag           = "model-path"
	deviceFlag          = "device"
	attentionFlag       = "attention-backend"
	linearAttentionFlag = "linear-attn-backend"
	stateStrategyFlag   = "mamba-radix-cache-strategy"
	stateIntervalFlag   = "mamba-track-interval"
	prefillChunkFlag    = "chunked-prefill-size"
	draftFlag           = "speculative-algorithm"
	draftBranchesFlag   = "speculative-eagle-topk"
)

var pageSizeFlags = []string{
	pageSizeFlag, modelFlag, deviceFlag, attentionFlag, linearAttentionFlag, stateStrategyFlag, stateIntervalFlag,
	prefillChunkFlag, draftFlag, draftBranchesFlag,
}

var (
	// ownPageSize matches the architectures that SGLang 1.0 treats worse, or refuses, with a page size of 64. Those
	// for which it overrides any given size, such as DeepSeek-V4, need no entry.
	ownPageSize = regexp.MustCompile(`^(` +
		`MiniMaxM3|Step5|Inkling|BailingMoeV3VL|UnlimitedOCR|` + // their kernels depend on the size
		`Lfm2(Moe)?For|JetNemotron|JetVLM|Zaya|GigaChat35|InternS2Mobius` + // their states need pages of one token
		`)`)

	// commonFamily matches the names of models that have none of those architectures. It is used only for a model
	// that has not been downloaded yet, so that its first run stores pages of the size that later runs look up.
	commonFamily = regexp.MustCompile(`(?i)llama|qwen|mi[sx]tral|gemma|gpt-oss|glm|deepseek|kimi`)

	// branchesByDefault matches the models whose drafts are trees unless draftBranchesFlag is given.
	branchesByDefault = regexp.MustCompile(`(?i)llama|grok`)
)

// pageSizeArgs returns the argument that sets the page size. If adding one might do harm, it returns a notice instead.
func pageSizeArgs(given options) (added []string, notice string) {
	if given.has(pageSizeFlag) {
		return nil, ""
	}
	if obstacle := pageSizeObstacle(given); obstacle != "" {
		return nil, "SGLang chooses the page size, because " + obstacle
	}
	return []string{"--" + pageSizeFlag, fmt.Sprint(pageTokens)}, ""
}

// pageSizeObstacle returns why pages of pageTokens might harm the engine, and which flag helps. It returns "" if
// they do no harm.
func pageSizeObstacle(given options) string {
	model := readModel(given[modelFlag])
	name := cmp.Or(model.architecture, filepath.Base(given[modelFlag]))
	switch {
	case model.architecture == "" && !commonFamily.MatchString(name):
		return fmt.Sprintf("the model's config.json is not on this machine; add --%s %d unless the model needs "+
			"another size, or pages may be single tokens", pageSizeFlag, pageTokens)
	case ownPageSize.MatchString(model.architecture):
		return model.architecture + " needs its own"
	case !slices.Contains([]string{"", "cuda", "cpu"}, given[deviceFlag]):
		return fmt.Sprintf("--%s %s has its own", deviceFlag, given[deviceFlag])
	case given[stateStrategyFlag] == "no_buffer":
		return fmt.Sprintf("no_buffer needs pages of one token; use --%s extra_buffer", stateStrategyFlag)
	case cmp.Or(given[linearAttentionFlag], "triton") != "triton":
		return fmt.Sprintf("%s needs pages of one token; use --%s triton", given[linearAttentionFlag],
			linearAttentionFlag)
	}

	for _, flag := range []string{prefillChunkFlag, stateIntervalFlag} {
		if tokens := given.count(flag); tokens > 1 && tokens%pageTokens != 0 {
			return fmt.Sprintf("it must divide --%s; make that a multiple of %d", flag, pageTokens)
		}
	}
	if !given.isOn(draftFlag) {
		return ""
	}

	isTree := given.count(draftBranchesFlag) > 1 || strings.EqualFold(given[draftFlag], "NGRAM")
	mayBeTree := !given.has(draftBranchesFlag) && branchesByDefault.MatchString(name)
	if (isTree || mayBeTree) && given[attentionFlag] != "flashinfer" {
		return fmt.Sprintf("most attention backends verify a tree of draft tokens only with pages of one token; "+
			"use --%s flashinfer", attentionFlag)
	}

	// With this flag and a page size, SGLang no longer defaults to FlashAttention or TensorRT-LLM, except for MLA.
	if given.has(draftBranchesFlag) && !given.has(attentionFlag) && !model.hasLatentAttention {
		return fmt.Sprintf("with a draft, giving one may select a slower attention backend; if pages are then "+
			"single tokens, name the backend with --%s", attentionFlag)
	}
	return ""
}

// model is what a config.json says. It is empty if that file cannot be read.
type model struct {
	architecture       string
	hasLatentAttention bool
}

// readModel reads the configuration of a model in a directory, or in the cache of Hugging Face's hub.
func readModel(path string) model {
	home, _ := os.UserHomeDir() // without one, no file is found
	caches := cmp.Or(os.Getenv("XDG_CACHE_HOME"), filepath.Join(home, ".cache"))
	hubHome := cmp.Or(os.Getenv("HF_HOME"), filepath.Join(caches, "huggingface"))
	hub := cmp.Or(os.Getenv("HF_HUB_CACHE"), filepath.Join(hubHome, "hub"))

	// Any revision will do, because a repository keeps its architecture.
	repository := "models--" + strings.ReplaceAll(path, "/", "--")
	revisions, _ := filepath.Glob(filepath.Join(hub, repository, "snapshots", "*"))

	for _, dir := range append([]string{path}, revisions...) {
		var config struct {
			Architectures []string `json:"architectures"`
			LatentRank    int      `json:"kv_lora_rank"`
			Text          struct {
				LatentRank int `json:"kv_lora_rank"`
			} `json:"text_config"`
		}
		data, err := os.ReadFile(filepath.Join(dir, "config.json"))
		if err == nil {
			err = json.Unmarshal(data, &config)
		}
		if err == nil && len(config.Architectures) > 0 {
			return model{config.Architectures[0], config.LatentRank > 0 || config.Text.LatentRank > 0}
		}
	}
	return model{}
}
