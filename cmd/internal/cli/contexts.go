package cli

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"

	"github.com/kvtier/kvtier/internal/atomicfile"
)

// contextFile is the content of contexts.yaml. A context is a named, saved connection, as in
// kubectl.
type contextFile struct {
	Current  string                `yaml:"current,omitempty"`
	Contexts map[string]connection `yaml:"contexts"`
}

func contextFilePath() (string, error) {
	dir, err := os.UserConfigDir()
	return filepath.Join(dir, "kvtier", "contexts.yaml"), err
}

// loadContexts reads contexts.yaml. A user has no contexts if that file is missing or unreadable for
// lack of permission, or if there is no home directory.
func loadContexts() (*contextFile, error) {
	file := &contextFile{}
	if path, err := contextFilePath(); err == nil {
		text, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, fs.ErrPermission) {
			return nil, err
		}

		decoder := yaml.NewDecoder(bytes.NewReader(text))
		decoder.KnownFields(true)
		if err := decoder.Decode(file); err != nil && !errors.Is(err, io.EOF) {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
	}

	if file.Contexts == nil {
		file.Contexts = map[string]connection{}
	}
	return file, nil
}

// updateContexts loads contexts.yaml, calls change, and saves the result unless change fails. The
// file is readable only by the user, because it may hold tokens.
func updateContexts(change func(*contextFile) error) error {
	file, err := loadContexts()
	if err != nil {
		return err
	}
	if err := change(file); err != nil {
		return err
	}

	path, err := contextFilePath()
	if err != nil {
		return err
	}
	text, err := yaml.Marshal(file)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	return atomicfile.WriteBytes(path, text, true /* replace */)
}

func (f *contextFile) names() []string { return slices.Sorted(maps.Keys(f.Contexts)) }

// find returns the named context, or a usage error that lists the saved ones.
func (f *contextFile) find(name string) (connection, error) {
	c, ok := f.Contexts[name]
	if !ok {
		return c, Usagef("context %q does not exist; saved contexts: %s", name,
			cmp.Or(strings.Join(f.names(), ", "), "none"))
	}
	return c, nil
}

// completeContexts is a cobra.CompletionFunc that suggests the names of the saved contexts.
func completeContexts(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
	file, err := loadContexts()
	if err != nil {
		return nil, cobra.ShellCompDirectiveError
	}
	return file.names(), cobra.ShellCompDirectiveNoFileComp
}

// ContextCommand returns the command that manages saved connections.
func ContextCommand(out *Output) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "context",
		Short: "Save and switch between connections to clusters",
		Long: `A context is a named set of connection flags. Commands use the current context unless they
are given --context, --address or --socket, or the matching environment variable. Contexts
are saved in ~/.config/kvtier/contexts.yaml.`,
		Args: NoArgs,
		RunE: ShowHelp,
	}

	useCmd := &cobra.Command{
		Use:               "use NAME",
		Short:             "Make a context the current one",
		Example:           "  kvtier context use prod",
		Args:              OneArg("a context"),
		ValidArgsFunction: completeContexts,
		RunE: func(_ *cobra.Command, args []string) error {
			return updateContexts(func(f *contextFile) (err error) {
				// For an unknown name, the error makes updateContexts discard the change.
				_, err = f.find(args[0])
				f.Current = args[0]
				return err
			})
		},
	}

	unsetCmd := &cobra.Command{
		Use:     "unset",
		Short:   "Use the local node again instead of the current context",
		Example: "  kvtier context unset",
		Args:    NoArgs,
		RunE: func(*cobra.Command, []string) error {
			return updateContexts(func(f *contextFile) error {
				f.Current = ""
				return nil
			})
		},
	}

	removeCmd := &cobra.Command{
		Use:               "delete NAME",
		Short:             "Delete a context",
		Example:           "  kvtier context delete staging",
		Args:              OneArg("a context"),
		ValidArgsFunction: completeContexts,
		RunE: func(_ *cobra.Command, args []string) error {
			return updateContexts(func(f *contextFile) (err error) {
				_, err = f.find(args[0])
				delete(f.Contexts, args[0])

				// A dangling current context would make later commands fail.
				if f.Current == args[0] {
					f.Current = ""
				}
				return err
			})
		},
	}

	cmd.AddCommand(newContextSet(), useCmd, unsetCmd, newContextList(out), removeCmd)
	return cmd
}

func newContextSet() *cobra.Command {
	var fromFlags connection
	cmd := &cobra.Command{
		Use:   "set NAME",
		Short: "Create a context, or change the given flags of one",
		Example: "  kvtier context set prod --address 10.0.0.1:7440,10.0.0.2:7440 --tls-ca ca.pem --token @operator.token\n" +
			"  kvtier context set local --socket /run/kvtier/kvtier.sock",
		Args:              OneArg("a name"),
		ValidArgsFunction: completeContexts,
		RunE: func(_ *cobra.Command, args []string) error {
			if err := fromFlags.makePathsAbsolute(); err != nil {
				return err
			}
			return updateContexts(func(f *contextFile) error {
				// Settings that were not given keep their saved values.
				c := fromFlags.withFallback(f.Contexts[args[0]])
				if !c.hasEndpoint() {
					return Usagef("a context needs --address or --socket")
				}
				_, err := c.configs() // validates the connection
				f.Contexts[args[0]] = c
				return err
			})
		},
	}
	fromFlags.bind(cmd.Flags())
	return cmd
}

// contextRow is the output of "context list". It leaves out the credentials.
type contextRow struct {
	Name      string   `json:"name"`
	Current   bool     `json:"current"`
	Endpoints []string `json:"endpoints"`
}

func newContextList(out *Output) *cobra.Command {
	return &cobra.Command{
		Use:     "list",
		Short:   "List the contexts",
		Example: "  kvtier context list",
		Args:    NoArgs,
		RunE: func(*cobra.Command, []string) error {
			file, err := loadContexts()
			if err != nil {
				return err
			}

			list := []contextRow{}
			var rows [][]string
			for _, name := range file.names() {
				row := contextRow{Name: name, Current: name == file.Current, Endpoints: file.Contexts[name].Addresses}
				if len(row.Endpoints) == 0 {
					row.Endpoints = []string{file.Contexts[name].Socket}
				}

				mark := ""
				if row.Current {
					mark = "*"
				}
				list = append(list, row)
				rows = append(rows, []string{mark, name, strings.Join(row.Endpoints, ",")})
			}

			if out.IsJSON() {
				return out.JSON(map[string][]contextRow{"contexts": list})
			}
			return out.Table([]string{"current", "name", "endpoints"}, rows)
		},
	}
}
