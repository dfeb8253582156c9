package hub

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/kernel/fspath"
)

// sources are the files that make up a configuration, in order. There is at least one.
type sources []sourceFile

type sourceFile struct {
	name string
	// offset is the number of lines that precede the file, including its separator.
	offset int
}

// locate converts a line of the configuration to a file and a line in it.
func (s sources) locate(line int) (string, int) {
	found := s[0]
	for _, file := range s {
		if line > file.offset {
			found = file
		}
	}
	return found.name, line - found.offset
}

// otherLine matches the end of Bento's message about a duplicate label.
var otherLine = regexp.MustCompile(`\bline \d+$`)

// format returns l as file:line:column: message.
func (s sources) format(l hubv1.Lint) string {
	if len(s) > 1 {
		l.Message = otherLine.ReplaceAllStringFunc(l.Message, func(match string) string {
			line, _ := strconv.Atoi(strings.TrimPrefix(match, "line "))
			name, line := s.locate(line)
			return fmt.Sprintf("%s:%d", name, line)
		})
	}
	name, line := s.locate(l.Line)
	if line > 0 {
		name += strings.TrimSuffix(fmt.Sprintf(":%d:%d", line, l.Column), ":0") // omit an unknown column
	}
	return name + ": " + strings.TrimSpace(l.MessageWithField())
}

// appendResources adds the files that match patterns to the pipeline, which came from the file name, as
// further YAML documents.
func (s *configSpec) appendResources(env *cmdutil.Env, name string, patterns []string) (sources, error) {
	if len(patterns) > 0 && s.Engine != hubv1.EngineBenthos {
		return nil, cmdutil.Usagef("--resources applies only to pipelines, but %s is for the engine %s", name, s.Engine)
	}
	paths, err := resourcePaths(name, patterns)
	if err != nil {
		return nil, fmt.Errorf("--resources: %w", err)
	}
	from := sources{{name: name}}
	content := string(s.Config)
	for _, path := range paths {
		_, data, err := env.ReadFile(path, hubv1.MaxConfigSize)
		if err != nil {
			return nil, fmt.Errorf("--resources: %w", err)
		}
		// Without the directory, the same files give the same version wherever they are.
		content = fmt.Sprintf("%s\n--- # %q\n", strings.TrimSuffix(content, "\n"), filepath.Base(path))
		from = append(from, sourceFile{name: path, offset: strings.Count(content, "\n")})
		content += strings.TrimPrefix(string(data), "\ufeff")
		if len(content) > hubv1.MaxConfigSize {
			return nil, fmt.Errorf("%s and its resource files exceed the limit of %d bytes", name, hubv1.MaxConfigSize)
		}
	}
	s.Config = configText(content)
	return from, nil
}

// resourcePaths returns each file that matches a pattern once, except for the pipeline's own.
func resourcePaths(pipeline string, patterns []string) ([]string, error) {
	var paths []string
	var seen []os.FileInfo
	if info, err := os.Stat(pipeline); err == nil {
		seen = append(seen, info)
	}
	for _, pattern := range patterns {
		matches, err := expandPattern(pattern)
		if err != nil {
			return nil, fmt.Errorf("expand %q: %w", pattern, err)
		}
		matched := false
		for _, path := range matches {
			info, err := os.Stat(path)
			if err != nil {
				return nil, err
			}
			if info.IsDir() {
				continue
			}
			matched = true
			if !slices.ContainsFunc(seen, func(other os.FileInfo) bool { return os.SameFile(info, other) }) {
				seen = append(seen, info)
				paths = append(paths, path)
			}
		}
		if !matched {
			return nil, fmt.Errorf("no file matches %q", pattern)
		}
	}
	return paths, nil
}

// expandPattern returns the paths that match a glob, in which one **/ stands for any number of directories.
func expandPattern(pattern string) ([]string, error) {
	if _, err := os.Stat(pattern); err == nil {
		return []string{pattern}, nil
	}
	before, after, recursive := strings.Cut(filepath.ToSlash(pattern), "**/")
	roots, err := filepath.Glob(filepath.Clean(before)) //nolint:forbidigo // the whole path is the user's pattern
	if err != nil || !recursive {
		return roots, err
	}
	var paths []string
	for _, root := range roots {
		err := fs.WalkDir(os.DirFS(root), ".", func(dir string, entry fs.DirEntry, err error) error {
			if err != nil || !entry.IsDir() {
				return err
			}
			matches, err := fspath.Glob(filepath.Join(root, dir), after)
			paths = append(paths, matches...)
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	return paths, nil
}
