// Command llmd runs the KV event subscriber, decoder and index of llm-d's router for tests.
//
//	llmd EVENTS REPLAY BLOCK_TOKENS
//
// Each input line is a JSON list of token IDs. Each output line gives every pod's cached prefix
// length in blocks, in total and by medium.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strconv"

	"k8s.io/apimachinery/pkg/util/sets"

	"github.com/llm-d/llm-d-router/pkg/kvcache"
	"github.com/llm-d/llm-d-router/pkg/kvcache/kvblock"
	"github.com/llm-d/llm-d-router/pkg/kvevents"
	"github.com/llm-d/llm-d-router/pkg/kvevents/engineadapter"
)

const model = "model" // as in the topic of the tests

func main() {
	if err := run(context.Background(), os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "llmd:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string) error {
	if len(args) != 3 {
		return fmt.Errorf("%d arguments, want EVENTS REPLAY BLOCK_TOKENS", len(args))
	}
	tokens, err := strconv.Atoi(args[2])
	if err != nil {
		return err
	}
	keys, err := kvblock.NewChunkedTokenDatabase(&kvblock.TokenProcessorConfig{BlockSizeTokens: tokens})
	if err != nil {
		return err
	}
	config, err := kvcache.NewDefaultConfig()
	if err != nil {
		return err
	}
	indexer, err := kvcache.NewKVCacheIndexer(ctx, config, keys)
	if err != nil {
		return err
	}
	pool, err := kvevents.NewPool(&kvevents.Config{TopicFilter: "kv@", Concurrency: 1}, indexer.KVBlockIndex(), keys, engineadapter.NewVLLMAdapter())
	if err != nil {
		return err
	}
	pool.Start(ctx)
	defer pool.Shutdown(ctx)
	if err := kvevents.NewSubscriberManager(pool).EnsureSubscriber(ctx, "pod-0", "", args[0], args[1], "", "kv@", true); err != nil {
		return err
	}
	lines, answer := bufio.NewScanner(os.Stdin), json.NewEncoder(os.Stdout)
	lines.Buffer(nil, 1<<20)
	for lines.Scan() {
		var prompt []uint32
		if err := json.Unmarshal(lines.Bytes(), &prompt); err != nil {
			return err
		}
		blocks, err := indexer.ComputeBlockKeysFromTokens(ctx, prompt, model, nil)
		if err != nil {
			return err
		}
		found, err := indexer.MatchBlockKeys(ctx, blocks, sets.New[string]())
		if err != nil {
			return err
		}
		out := map[string]map[string]int{}
		for pod, match := range found {
			out[pod] = match.BlocksByTier
			out[pod]["all"] = match.MatchedBlocks
		}
		if err := answer.Encode(out); err != nil {
			return err
		}
	}
	return lines.Err()
}
