package setup

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"sigs.k8s.io/yaml"

	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
)

// The files that the packaged services read.
const (
	settingsDir        = "/etc/freehold"
	serverSettingsFile = settingsDir + "/server.yaml"
	serverEnvFile      = settingsDir + "/server.env"
	hostSettingsFile   = settingsDir + "/metald.yaml"
)

// serverSettings holds the settings of the packaged server, keyed by flag name.
type serverSettings struct {
	file map[string]any
	env  map[string]string
	// hasGeneratedPassword is set if an unfinished run has generated the admin-password in env.
	hasGeneratedPassword bool
}

func readServerSettings() (serverSettings, error) {
	var s serverSettings
	data, err := os.ReadFile(serverSettingsFile)
	if err != nil {
		return s, fmt.Errorf("read the server's settings: %w", err)
	}
	if err := yaml.Unmarshal(data, &s.file); err != nil {
		return s, fmt.Errorf("parse %s: %w", serverSettingsFile, err)
	}
	data, err = os.ReadFile(serverEnvFile)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return s, fmt.Errorf("read the server's environment: %w", err)
	}
	s.env = parseEnv(string(data))
	s.hasGeneratedPassword = withoutGeneratedPassword(string(data)) != string(data)
	return s, nil
}

// get returns the value that the server would use, or "" for its default.
func (s serverSettings) get(name string) string {
	if s.file[name] == nil {
		return s.env[name]
	}
	return cmp.Or(s.env[name], fmt.Sprint(s.file[name]))
}

// parseEnv returns the FREEHOLD_ variables of a systemd environment file, keyed by flag name.
// It does not interpret escapes.
func parseEnv(text string) map[string]string {
	env := map[string]string{}
	for _, m := range regexp.MustCompile(`(?m)^\s*FREEHOLD_(\w+)=(?:"(.*)"|'(.*)'|(.*?))[ \t\r]*$`).FindAllStringSubmatch(text, -1) {
		env[strings.ToLower(strings.ReplaceAll(m[1], "_", "-"))] = cmp.Or(m[2:]...)
	}
	return env
}

// setLine replaces each line that starts with prefix by prefix and value, or appends such a line.
func setLine(text, prefix, value string) string {
	line := regexp.MustCompile(`(?m)^` + regexp.QuoteMeta(prefix) + `.*$`)
	if line.MatchString(text) {
		return line.ReplaceAllLiteralString(text, prefix+value)
	}
	if text != "" && !strings.HasSuffix(text, "\n") {
		text += "\n"
	}
	return text + prefix + value + "\n"
}

// withSettings sets top-level keys of a YAML file, and keeps its other lines as they are.
func withSettings(text string, values map[string]any) (string, error) {
	for _, name := range slices.Sorted(maps.Keys(values)) {
		value := fmt.Sprintf(" %#v", values[name])
		text = setLine(text, name+":", value)
		var parsed map[string]any
		if err := yaml.UnmarshalStrict([]byte(text), &parsed); err != nil || parsed[name] != values[name] {
			return "", fmt.Errorf("it does not have one setting on each line; set '%s:%s' yourself", name, value)
		}
	}
	return text, nil
}

// editFile replaces a file's content atomically, and keeps its mode and owner.
func editFile(path string, edit func(string) (string, error)) error {
	target, err := fspath.Target(path)
	if err != nil {
		return err
	}
	info, err := os.Stat(target)
	if err != nil {
		return err
	}
	old, err := os.ReadFile(target)
	if err != nil {
		return err
	}
	updated, err := edit(string(old))
	if err != nil || updated == string(old) {
		return err
	}
	if err := atomicfile.Write(target, []byte(updated), info.Mode().Perm()); err != nil {
		return err
	}
	owner := info.Sys().(*syscall.Stat_t)
	return os.Chown(target, int(owner.Uid), int(owner.Gid))
}

// generatedPasswordPrefix distinguishes a generated password from one that the operator has set.
const generatedPasswordPrefix = "# 'freehold init' removes this password once it has finished.\nFREEHOLD_ADMIN_PASSWORD="

// withoutGeneratedPassword returns an environment file without the lines that saveInitialPassword added.
func withoutGeneratedPassword(text string) string {
	before, password, _ := strings.Cut(text, generatedPasswordPrefix)
	_, after, _ := strings.Cut(password, "\n")
	return before + after
}

// saveInitialPassword sets the password with which the server's first start creates "admin".
func saveInitialPassword(password string) error {
	old, err := os.ReadFile(serverEnvFile)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return atomicfile.Write(serverEnvFile, []byte(setLine(string(old), generatedPasswordPrefix, password)), 0o600)
}
