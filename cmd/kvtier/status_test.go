package main

import (
	"fmt"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

func TestStatusWarnsAboutTooManyModels(t *testing.T) {
	socket := startServe(t)
	c := openClient(t, socket)
	for i := range tier.MaxModelsPerTenant + 1 {
		layout := tiertest.Namespace(1).Layout
		layout.Model = fmt.Sprint("model-", i)
		ns, err := c.RegisterNamespace(t.Context(), paging.Namespace{Layout: layout})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := c.Lookup(t.Context(), ns, []paging.BlockHash{{1}}, paging.PartSet{}); err != nil {
			t.Fatal(err)
		}
	}
	runCommands(t, socket, []commandCase{{"status", exitOK, `tenant "default" has used more than 32 models`}})
}

func TestStatusShowsWhatPrioritiesHold(t *testing.T) {
	socket := startServe(t)
	ns, hash := writeBlock(t, socket)
	_, err := openClient(t, socket).Retain(t.Context(), ns, []paging.BlockHash{hash}, client.Retention{Priority: 100})
	if err != nil {
		t.Fatal(err)
	}
	runCommands(t, socket, []commandCase{{"status", exitOK, "in ram, 8 KiB of it without a TTL"}})
}
