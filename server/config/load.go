package config

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/agnivade/levenshtein"
	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/tier/policy"
)

// Origins of a value, as shown by --print-config.
const (
	originDefault = "default"
	originFile    = "file"
	originEnv     = "env"
	originFlag    = "flag"

	// OriginRunning marks a value from Loader.Running.
	OriginRunning = "running node"
)

const envPrefix = "KVTIER_"

// nonSettingEnv lists the variables with the KVTIER_ prefix that are not settings.
var nonSettingEnv = []string{
	"KVTIER_CONFIG", "KVTIER_ADDRESS", "KVTIER_TOKEN", "KVTIER_CONTEXT", "KVTIER_TLS", "KVTIER_TLS_NAME",
	"KVTIER_SOAK", "KVTIER_ENGINE_URL", "KVTIER_HARMLESS_SETTINGS", CUDALibraryEnv,
	"KVTIER_FAILPOINTS", "KVTIER_TORTURE", "KVTIER_SEED", "KVTIER_BIN", "KVTIER_CUDA_STUB", "KVTIER_TRACES",
	"KVTIER_BENCH_DIR", "KVTIER_SCREENSHOTS",
}

// CUDALibraryEnv names the variable that overrides the path of libcuda.so.1.
const CUDALibraryEnv = "KVTIER_CUDA_LIBRARY"

// injectedEnv matches the variables that Kubernetes injects for a Service named kvtier.
var injectedEnv = regexp.MustCompile(
	`^KVTIER_([A-Z0-9_]+_)?(SERVICE_HOST|SERVICE_PORT(_[A-Z0-9_]+)?|PORT(_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?)$`,
)

// Loader reads a configuration. Flags override the environment, which overrides the file.
type Loader struct {
	File  string         // optional
	Env   []string       // in the format of os.Environ
	Flags *pflag.FlagSet // optional; set up by BindFlags

	// Running optionally holds the settings of a running node. All other sources override them.
	Running []Field
}

// Load reads all sources on top of ProcessDefaults and validates the result. It reports all parse
// errors together, or else all validation errors. The disk paths are checked last.
func (l Loader) Load() (*Config, error) {
	c := new(ProcessDefaults())
	settings := c.Settings()
	errs := slices.Concat(
		l.readRunning(c, settings), l.readFile(c, settings), l.readEnv(c, settings), l.readFlags(c, settings))
	if len(errs) == 0 {
		// Without disks, only a member needs the data directory: for its identity, Raft log and sessions.
		if c.isRAMOnly() && !c.isMember() {
			c.IdleDir, c.Dir = c.Dir, ""
		}
		c.DetectClosed()
		errs = c.validateLoaded()
	}
	if len(errs) > 0 {
		return nil, errors.Join(errs...)
	}

	c.deriveSpillBandwidth(os.DirFS("/"))
	return c, nil
}

// isRAMOnly reports whether nvme is explicitly 0, which disables the disk tier.
func (c *Config) isRAMOnly() bool { return c.Origins["nvme"] != "" && c.NVMeBytes == 0 }

// isMember reports whether the node is in a cluster or is to join one. A member needs neither
// Bootstrap nor Join after its first start. A damaged record counts, so that startup reports it.
func (c *Config) isMember() bool {
	record, err := datadir.ReadCluster(c.Dir)
	isInaccessible := errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.ENOTDIR)
	return c.WantsCluster() || record != nil || (err != nil && !isInaccessible)
}

// validateLoaded extends Validate with the log and policy settings.
func (c *Config) validateLoaded() []error {
	var errs []error
	if !slices.Contains(logFormats, c.LogFormat) {
		errs = append(errs, fmt.Errorf("log-format: %q: want %s", c.LogFormat, strings.Join(logFormats, " or ")))
	}

	var level slog.Level
	if err := level.UnmarshalText([]byte(c.LogLevel)); err != nil {
		errs = append(errs, fmt.Errorf("log-level: %q: want debug, info, warn or error", c.LogLevel))
	}
	if !slices.Contains(policy.Names(), c.Policy) {
		errs = append(errs, fmt.Errorf("policy: %q: want one of %s", c.Policy, strings.Join(policy.Names(), ", ")))
	}
	if strings.Contains(c.Dir, ",") {
		errs = append(errs, fmt.Errorf("dir: %q: want one directory; use nvme-dir for several disks", c.Dir))
	}
	if err := c.Validate(); err != nil {
		errs = append(errs, err)
	}
	return errs
}

var logFormats = []string{"text", "json"}

// readRunning applies what a running node was configured with. Its defaults are left out, because some
// are derived from settings that another source may override. The default directory is an exception: it
// depends on the node's user.
func (l Loader) readRunning(c *Config, settings []Setting) []error {
	var errs []error
	for _, f := range l.Running {
		i := slices.IndexFunc(settings, func(s Setting) bool { return s.Name == f.Name })
		isRelativeSocket := strings.HasSuffix(f.Name, "socket") && !filepath.IsAbs(f.Value)
		if i < 0 || isRelativeSocket || (f.Origin == originDefault && f.Name != "dir") {
			continue
		}
		if err := applySetting(c, settings[i], f.Value, OriginRunning); err != nil {
			errs = append(errs, err)
		}
	}
	return errs
}

// readFile applies the configuration file, if any, and the secret files that it refers to.
func (l Loader) readFile(c *Config, settings []Setting) []error {
	if l.File == "" {
		return nil
	}
	data, err := os.ReadFile(l.File)
	if err != nil {
		return []error{fmt.Errorf("configuration file: %w", err)}
	}
	return append(readYAML(c, settings, l.File, data), c.readSecrets(filepath.Dir(l.File))...)
}

// maxSecretFileBytes guards against a secret-file that names the wrong file.
const maxSecretFileBytes = 4096

// readSecrets fills in the tokens that are kept in files. Relative paths start at dir.
//
// A file without a usable token disables that token. An error would keep the previous
// configuration, and with it the token that the operator meant to revoke.
func (c *Config) readSecrets(dir string) []error {
	var p problems
	for i, t := range c.Tenants {
		for j := range t.Tokens {
			token := &t.Tokens[j]
			name := fmt.Sprintf("tenants[%d].tokens[%d]", i, j)
			switch {
			case token.SecretFile == "":
			case token.Secret != "":
				p.add(name, "set either secret or secret-file")
			default:
				token.SecretPath = token.SecretFile
				if !filepath.IsAbs(token.SecretPath) {
					token.SecretPath = filepath.Join(dir, token.SecretFile)
				}

				var err error
				if token.Secret, err = readSecretFile(token.SecretPath); err != nil {
					token.Disabled = err.Error()
				}
			}
		}
	}
	return p
}

// readSecretFile returns the token in a file, without surrounding whitespace.
func readSecretFile(path string) (string, error) {
	info, err := os.Stat(path)
	if err != nil {
		return "", err
	}
	if !info.Mode().IsRegular() || info.Size() > maxSecretFileBytes {
		return "", fmt.Errorf("%s is not a regular file of at most %d bytes", path, maxSecretFileBytes)
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return "", err
	}

	secret := strings.TrimSpace(string(data))
	if len(secret) < minTokenBytes {
		return "", fmt.Errorf("%s has fewer than %d characters", path, minTokenBytes)
	}
	return secret, nil
}

// readYAML applies the contents of a configuration file.
func readYAML(c *Config, settings []Setting, file string, data []byte) []error {
	var doc yaml.Node
	dec := yaml.NewDecoder(strings.NewReader(string(data)))
	if err := dec.Decode(&doc); err != nil {
		if errors.Is(err, io.EOF) {
			return nil
		}
		return []error{fmt.Errorf("%s: %w", file, err)}
	}

	if len(doc.Content) != 1 || doc.Content[0].Kind != yaml.MappingNode {
		return []error{fmt.Errorf("%s: want a mapping of \"name: value\" lines", file)}
	}
	if err := dec.Decode(&yaml.Node{}); !errors.Is(err, io.EOF) {
		return []error{fmt.Errorf("%s: more than one document", file)}
	}
	return readMapping(c, settings, file, "", doc.Content[0])
}

// readMapping applies one YAML mapping. prefix is its path, such as "tls.".
func readMapping(c *Config, settings []Setting, file, prefix string, mapping *yaml.Node) []error {
	var errs []error
	seen := map[string]bool{}
	for i := 0; i+1 < len(mapping.Content); i += 2 {
		key := mapping.Content[i]
		value := mapping.Content[i+1]
		name := prefix + key.Value
		where := fmt.Sprintf("%s:%d", file, key.Line)
		if seen[name] {
			errs = append(errs, fmt.Errorf("%s: %s is given twice", where, name))
			continue
		}

		seen[name] = true

		// A mapping whose name is a prefix of settings, such as tls, is read recursively.
		nested := slices.ContainsFunc(settings, func(s Setting) bool { return strings.HasPrefix(s.Name, name+".") })
		if nested && value.Kind == yaml.MappingNode {
			errs = append(errs, readMapping(c, settings, file, name+".", value)...)
		} else if err := readKeyValue(c, settings, name, value); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", where, err))
		}
	}
	return errs
}

// readKeyValue applies one entry of the configuration file.
func readKeyValue(c *Config, settings []Setting, key string, value *yaml.Node) error {
	// The tenants are structured data, so they are decoded directly instead of through a Setting.
	if key == tenantsKey {
		c.Origins[key] = originFile
		if err := decodeStrict(value, &c.Tenants); err != nil {
			return fmt.Errorf("%s: %w", key, err)
		}
		return nil
	}

	i := slices.IndexFunc(settings, func(s Setting) bool { return s.Name == key })
	if i < 0 {
		return unknownSetting(key, append(settingNames(settings), tenantsKey))
	}

	// Settings parse text, so a YAML list is converted to the comma-separated form that flags use.
	if value.Kind == yaml.SequenceNode && settings[i].Value.Type() == ListType {
		var items []string
		if err := value.Decode(&items); err != nil {
			return fmt.Errorf("%s: want a list of plain values", key)
		}
		return applySetting(c, settings[i], strings.Join(items, ","), originFile)
	}
	if value.Kind != yaml.ScalarNode {
		return fmt.Errorf("%s: want one value", key)
	}
	return applySetting(c, settings[i], value.Value, originFile)
}

// decodeStrict decodes a YAML node and rejects unknown keys.
func decodeStrict(node *yaml.Node, target any) error {
	text, err := yaml.Marshal(node)
	if err != nil {
		return err
	}
	dec := yaml.NewDecoder(strings.NewReader(string(text)))
	dec.KnownFields(true)
	err = dec.Decode(target)
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// readEnv applies the KVTIER_ environment variables. An unknown one is an error, to catch typos.
func (l Loader) readEnv(c *Config, settings []Setting) []error {
	var errs []error
	var known []string
	for _, s := range settings {
		known = append(known, s.EnvName())
	}

	for _, entry := range l.Env {
		name, value, _ := strings.Cut(entry, "=")
		if !strings.HasPrefix(name, envPrefix) || slices.Contains(nonSettingEnv, name) ||
			injectedEnv.MatchString(name) {
			continue
		}

		i := slices.Index(known, name)
		if i < 0 {
			errs = append(errs, fmt.Errorf("environment: %w", unknownSetting(name, known)))
			continue
		}
		if err := applySetting(c, settings[i], value, originEnv); err != nil {
			errs = append(errs, fmt.Errorf("environment %s: %w", name, err))
		}
	}
	return errs
}

// readFlags applies the flags that were given on the command line.
func (l Loader) readFlags(c *Config, settings []Setting) []error {
	var errs []error
	if l.Flags == nil {
		return nil
	}

	l.Flags.Visit(func(f *pflag.Flag) {
		i := slices.IndexFunc(settings, func(s Setting) bool { return s.FlagName() == f.Name })
		if i < 0 {
			return
		}
		if err := applySetting(c, settings[i], f.Value.String(), originFlag); err != nil {
			errs = append(errs, fmt.Errorf("flag --%w", err))
		}
	})
	return errs
}

// BindFlags defines a flag for each setting. Except for booleans, the flags only record their text,
// so that Load can apply precedence and report all errors together.
func BindFlags(flags *pflag.FlagSet) {
	defaults := ProcessDefaults()
	for _, s := range defaults.Settings() {
		if s.Value.Type() == "bool" {
			flags.Bool(s.FlagName(), false, s.Usage)
			continue
		}
		flags.Var(&textValue{text: s.DefValue, kind: s.Value.Type()}, s.FlagName(), s.Usage)
	}
}

// textValue is a pflag.Value that accepts any text. A list collects the text of repeated flags.
type textValue struct {
	text, kind string
	given      bool // Set has been called, so text is no longer the default
}

func (v *textValue) String() string { return v.text }
func (v *textValue) Type() string   { return v.kind }

func (v *textValue) Set(text string) error {
	if v.given && v.kind == ListType {
		text = v.text + "," + text
	}
	v.text = text
	v.given = true
	return nil
}

// applySetting parses text into a setting and records where the value came from.
func applySetting(c *Config, s Setting, text, origin string) error {
	if err := s.Value.Set(text); err != nil {
		if hint, ok := syntaxHints[s.Value.Type()]; ok {
			return fmt.Errorf("%s: %q is not %s", s.Name, text, hint)
		}
		return fmt.Errorf("%s: %w", s.Name, err)
	}
	c.Origins[s.Name] = origin
	return nil
}

// syntaxHints replaces the standard library's parse errors, by flag type.
var syntaxHints = map[string]string{
	"bool":     "true or false",
	"int":      "an integer",
	"uint32":   "a positive integer",
	"duration": "a duration such as 10s, 1m30s or 250ms",
}

// Nearest returns the candidate that word is most likely a typo of, or "". It tolerates edits to a
// third of the letters, and at least two.
func Nearest(word string, candidates []string) string {
	best := ""
	bestDistance := max(2, len(word)/3) + 1
	for _, c := range candidates {
		if d := levenshtein.ComputeDistance(word, c); d < bestDistance {
			best = c
			bestDistance = d
		}
	}
	return best
}

func settingNames(settings []Setting) []string {
	out := make([]string, len(settings))
	for i, s := range settings {
		out[i] = s.Name
	}
	return out
}

// unknownSetting returns an error that suggests the nearest known name.
func unknownSetting(key string, known []string) error {
	if near := Nearest(key, known); near != "" {
		return fmt.Errorf("unknown setting %s: did you mean %s?", key, near)
	}
	return fmt.Errorf("unknown setting %s: see kvtier serve --help", key)
}
