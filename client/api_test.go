package client_test

import (
	"reflect"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
)

// go doc does not show the fields and methods that a type gets from an internal or unexported type.
// The test follows the types that callers can reach from the two clients.
func TestNoPublicTypeEmbedsAHiddenOne(t *testing.T) {
	t.Parallel()

	seen := map[reflect.Type]bool{}
	var visit func(reflect.Type)
	visit = func(typ reflect.Type) {
		for typ.Kind() == reflect.Pointer || typ.Kind() == reflect.Slice {
			typ = typ.Elem()
		}
		if seen[typ] || !strings.HasPrefix(typ.PkgPath(), "github.com/kvtier/kvtier/client") {
			return
		}
		seen[typ] = true
		if strings.Contains(typ.PkgPath(), "/internal") {
			t.Errorf("the public API exposes %v", typ)
		}

		for method := range reflect.PointerTo(typ).Methods() {
			for parameter := range method.Type.Ins() {
				visit(parameter)
			}
			for result := range method.Type.Outs() {
				visit(result)
			}
		}
		if typ.Kind() != reflect.Struct {
			return
		}
		for field := range typ.Fields() {
			if field.IsExported() {
				visit(field.Type)
			} else if field.Anonymous {
				t.Errorf("%v embeds the unexported %v", typ, field.Type)
			}
		}
	}

	visit(reflect.TypeFor[client.Client]())
	visit(reflect.TypeFor[admin.Client]())
	if !seen[reflect.TypeFor[client.Pool]()] {
		t.Error("the test did not reach Pool")
	}
}
