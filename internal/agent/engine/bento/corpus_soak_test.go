//go:build integration && soak

//soak:part stream-scenarios

package bento

import (
	"cmp"
	"context"
	"encoding/json"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/warpstreamlabs/bento/public/service"
	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
)

// bentoExamples returns the configs in Bento's module and in the specs of the linked components.
func bentoExamples(t *testing.T) map[string]string {
	out, err := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "github.com/warpstreamlabs/bento").Output()
	if err != nil {
		t.Fatal(err)
	}
	module, examples := os.DirFS(strings.TrimSpace(string(out))), map[string]string{}
	snippet := regexp.MustCompile("(?s)```ya?ml[^\n]*\n(.*?)```")
	for _, dir := range []string{"config", "website/docs", "website/cookbooks"} {
		err = cmp.Or(err, fs.WalkDir(module, dir, func(path string, _ fs.DirEntry, err error) error {
			data, _ := fs.ReadFile(module, path)
			if filepath.Ext(path) == ".yaml" {
				examples[string(data)] = path
			}
			for _, m := range snippet.FindAllStringSubmatch(string(data), -1) {
				examples[m[1]] = path
			}
			return err
		}))
	}
	if err != nil {
		t.Fatal(err)
	}
	env := service.GlobalEnvironment()
	for _, walk := range []func(func(string, *service.ConfigView)){
		env.WalkInputs, env.WalkBuffers, env.WalkProcessors, env.WalkOutputs, env.WalkCaches, env.WalkRateLimits, env.WalkScanners,
	} {
		walk(func(name string, view *service.ConfigView) {
			for _, e := range mustDecode[struct{ Examples []struct{ Config string } }](view.FormatJSON()).Examples {
				examples[e.Config] = "spec of " + name
			}
		})
	}
	return examples
}

// Whatever Bento's linter accepts, ours accepts too, unless it could not run.
func TestBentoExamples(t *testing.T) {
	t.Parallel()
	reference := service.GlobalEnvironment().FullConfigSchema("", "").NewStreamConfigLinter().SetSkipEnvVarCheck(true).
		SetEnvVarLookupFunc(func(context.Context, string) (string, bool) { return "", false })
	cannotRun := regexp.MustCompile(`resource "[^"]*" is not defined|has no type|needs a subject|driver: "\w+" is not available`)
	counts := map[string]int{}
	for content, source := range bentoExamples(t) {
		var top map[string]any
		if yaml.Unmarshal([]byte(content), &top) != nil || len(top) == 0 || strings.Contains(content, "BENTO LINT DISABLE") {
			continue
		}
		if _, ok := top["input"]; !ok {
			content += "\ninput: {generate: {mapping: root = 1}}\n" // most examples are fragments
		}
		theirs, err := reference.LintYAML([]byte(content))
		ours, _ := hubv1.SplitLints(Lint(content))
		unexpected := slices.DeleteFunc(slices.Clone(ours), func(l hubv1.Lint) bool { return cannotRun.MatchString(l.Message) })
		switch accepted := err == nil && len(theirs) == 0; {
		case !accepted && len(ours) == 0:
			counts["only we accept"]++
		case !accepted:
			counts["both reject"]++
		case len(unexpected) > 0:
			t.Errorf("%s: %+v\n%s", source, unexpected, content)
		case len(ours) > 0:
			counts["cannot run: "+regexp.MustCompile(`"[^"]*"`).ReplaceAllString(cannotRun.FindString(ours[0].Message), "X")]++
		default:
			counts["both accept"]++
			// Bento must understand the config that we pass on in the same way as the original.
			if j, read, err := resolveWith(content, nil); err == nil && len(read) == 0 {
				intended := strings.ReplaceAll(content, ` w: ""`, " w: majority") // see defaultWriteConcerns
				if got, want := parsedByBento(j.Config), parsedByBento(intended); got != want {
					t.Errorf("%s: Bento reads\n%s\nas\n%s", source, want, got)
				}
			}
		}
	}
	if t.Log(counts); counts["both accept"] < 300 {
		t.Error("too few examples are accepted")
	}
}

// parsedByBento returns the pipeline in content as JSON, or an error text.
func parsedByBento(content string) string {
	b := service.NewStreamBuilder()
	b.DisableLinting()
	var top map[string]any
	err := b.SetYAML(content)
	if err == nil {
		var s string
		s, err = b.AsYAML()
		err = cmp.Or(err, yaml.Unmarshal([]byte(s), &top))
	}
	if err != nil {
		return err.Error()
	}
	for _, ignored := range []string{"http", "logger", "metrics", "tracer"} {
		delete(top, ignored)
	}
	out, _ := json.Marshal(top)
	return string(out)
}
