package wire

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/kvtier/kvtier/internal/check/frozen"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Names matter as much as numbers, because JSON uses them.
func TestFrozenFormats(t *testing.T) {
	found := schema{}
	name := kvtierv1.File_kvtier_v1_types_proto.Package()
	protoregistry.GlobalFiles.RangeFilesByPackage(name, func(file protoreflect.FileDescriptor) bool {
		found.addTypes(file.Messages(), file.Enums())
		for i := range file.Services().Len() {
			found.addMethods(file.Services().Get(i).Methods())
		}
		return true
	})

	recorded := frozen.Entries(t)
	for _, name := range slices.Sorted(maps.Keys(found)) {
		if found[name] != recorded[name] {
			frozen.Text(t, name, found[name])
		}
		delete(recorded, name)
	}
	if len(recorded) > 0 {
		t.Errorf("the schema has lost %q", recorded)
	}
}

// schema describes each field, enum value and method.
type schema map[string]string

func (s schema) add(d protoreflect.Descriptor, words ...any) {
	s[strings.TrimPrefix(string(d.FullName()), "kvtier.v1.")] = strings.TrimSpace(fmt.Sprintln(words...))
}

func (s schema) addMethods(methods protoreflect.MethodDescriptors) {
	kind := map[bool]string{false: "one", true: "stream"}
	for i := range methods.Len() {
		m := methods.Get(i)
		s.add(m, kind[m.IsStreamingClient()], m.Input().Name(), kind[m.IsStreamingServer()], m.Output().Name())
	}
}

func (s schema) addTypes(messages protoreflect.MessageDescriptors, enums protoreflect.EnumDescriptors) {
	for i := range enums.Len() {
		values := enums.Get(i).Values()
		for k := range values.Len() {
			s.add(values.Get(k), values.Get(k).Number())
		}
	}
	for i := range messages.Len() {
		m := messages.Get(i)
		s.addTypes(m.Messages(), m.Enums())
		for k := range m.Fields().Len() {
			s.addField(m.Fields().Get(k))
		}
	}
}

func (s schema) addField(f protoreflect.FieldDescriptor) {
	words := []any{f.Number(), f.Kind()}
	for _, d := range []protoreflect.Descriptor{f.Message(), f.Enum(), f.ContainingOneof()} {
		if d != nil {
			words = append(words, d.Name())
		}
	}
	if f.Cardinality() == protoreflect.Repeated {
		words = append(words, "repeated")
	}
	s.add(f, words...)
}
