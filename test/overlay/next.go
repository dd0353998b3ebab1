package main

import (
	"fmt"

	gengo "google.golang.org/protobuf/cmd/protoc-gen-go/internal_gengo"
	"google.golang.org/protobuf/compiler/protogen"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/pluginpb"

	"github.com/kvtier/kvtier/internal/release"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// nextPatches make a daemon that imitates the next release, for "make test-upgrade". It has a new directory
// command, a new field in an old command, and new disk and bucket formats. The failpoints ungated-command,
// ungated-disk and ungated-bucket each use them before the upgrade is finalized.
var nextPatches = []patch{
	{"internal/release/release.go", "Previous Version =", fmt.Sprintf("$0 %d //", release.Current)},
	{"internal/release/release.go", "Current  Version =", "$0 1 +"},
	{"internal/release/gate.go", "// NewGate returns", `var NodeGate = new(Gate)
		func WritesNext(what string) bool { return NodeGate.Active() == Current || failpoint.On("ungated-"+what) }
		$0`},
	{"server/server.go", "s.tiers.gate = s.dir.Gate()", "$0; release.NodeGate = s.tiers.gate"},

	// Each node keeps proposing the command and the field. Both add an audit record.
	{"server/cluster/directory/state/version.go", "// Version returns the cluster version.", `func init() {
			if !failpoint.On("ungated-command") {
				addedIn["kvtier.v1.DirectoryCommand.next"] = release.Current
				addedIn["kvtier.v1.Tick.next"] = release.Current
			}
		}`},
	{"server/cluster/directory/state/state.go", "case *kvtierv1.DirectoryCommand_Tick:", `
		case *kvtierv1.DirectoryCommand_Next:
			return s.appendAudit(c.Next), nil
		$0
			s.appendAudit(c.Tick.GetNext())`},
	{"server/cluster/cluster.go", "n.loops.Go(n.maintenanceLoop)", `$0
		n.loops.Go(func() {
			command := &kvtierv1.DirectoryCommand_Next{
				Next: &kvtierv1.AppendAudit{Requester: "next release", Action: "new command"}}
			field := &kvtierv1.DirectoryCommand_Tick{Tick: &kvtierv1.Tick{
				Next: &kvtierv1.AppendAudit{Requester: "next release", Action: "new field"}}}
			for n.ctx.Err() == nil {
				n.Directory().Propose(n.ctx, &kvtierv1.DirectoryCommand{Command: command})
				n.Directory().Propose(n.ctx, &kvtierv1.DirectoryCommand{Command: field})
				time.Sleep(200 * time.Millisecond)
			}
		})`},

	// Page records get a new version, and so does the format file when the disk is next opened.
	{"tier/nvme/directory.go", "// ErrInUse means", `var nextFormat = fmt.Sprintf("kvtier-nvme %d\n", release.Current)
		func writesNext() bool { return release.WritesNext("disk") }
		$0`},
	{"tier/nvme/directory.go", "string(text) == formatText", "$0 || string(text) == nextFormat"},
	{"tier/nvme/directory.go", "formatted, err := d.inspect(vol, path)", `$0
		if err == nil && writesNext() { return vol.PutFile(formatName, []byte(nextFormat)) }`},
	{"tier/nvme/record.go", "b = append(b, recordV1, 0)", "$0; if writesNext() { b[start] = 0xff }"},
	{"tier/nvme/record.go", "value[0] != recordV1", "($0 && value[0] != 0xff)"},

	// So do packs and the marker.
	{"server/objectstore/pack.go", "type packID struct {", `
		func writesNext() bool { return release.WritesNext("bucket") }
		func (p *packID) format() uint64 { if p.isNext { return uint64(release.Current) }; return formatVersion }
		$0 isNext bool`},
	{"server/objectstore/pack.go", "p.namePrefix(formatVersion)", "p.namePrefix(p.format())"},
	{
		"server/objectstore/pack.go",
		"p, _, rest := parseNamePrefix(name)",
		"p, version, rest := parseNamePrefix(name); p.isNext = version == uint64(release.Current)",
	},
	{"server/objectstore/upload.go", "keys.active, newSalt()", "$0; d.isNext = writesNext()"},
	{"server/objectstore/keys.go", "e.Format != formatVersion", "e.Format == 0"},
	{"server/objectstore/keys.go", "rotateKey(ctx context.Context) error {", `$0
		if writesNext() {
			return s.index.keys().putRecord(ctx, s.cfg.Bucket, markerName,
				fmt.Appendf(nil, "{\"format\":%d}", release.Current))
		}`},
}

// generateNextCommands returns the Go code of directory.proto, with "AppendAudit next = 1000" added to the
// commands and to Tick.
func generateNextCommands() (string, error) {
	source := kvtierv1.File_kvtier_v1_directory_proto
	files := withImports(source)
	for _, message := range files[len(files)-1].MessageType {
		field := &descriptorpb.FieldDescriptorProto{
			Name: new("next"), Number: new(int32(1000)), TypeName: new(".kvtier.v1.AppendAudit"),
			Type:  descriptorpb.FieldDescriptorProto_TYPE_MESSAGE.Enum(),
			Label: descriptorpb.FieldDescriptorProto_LABEL_OPTIONAL.Enum(),
		}
		switch message.GetName() {
		case "DirectoryCommand":
			field.OneofIndex = new(int32(0))
			fallthrough
		case "Tick":
			message.Field = append(message.Field, field)
		}
	}

	plugin, err := protogen.Options{}.New(&pluginpb.CodeGeneratorRequest{ProtoFile: files})
	if err != nil {
		return "", fmt.Errorf("add the commands of the next release: %w", err)
	}
	code, err := gengo.GenerateFile(plugin, plugin.FilesByPath[source.Path()]).Content()
	return string(code), err
}

// withImports returns a file after all that it imports.
func withImports(file protoreflect.FileDescriptor) (files []*descriptorpb.FileDescriptorProto) {
	for i := range file.Imports().Len() {
		files = append(files, withImports(file.Imports().Get(i))...)
	}
	return append(files, protodesc.ToFileDescriptorProto(file))
}
