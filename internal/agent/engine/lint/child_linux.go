package lint

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/confine"
)

// Main is the child process of a [Linter]. It takes the job as its argument, reads the config from
// standard input, writes the errors to standard output and returns an exit code.
func Main(args []string) int {
	if err := serve(args); err != nil {
		_, _ = fmt.Fprintln(os.Stderr, err)
		return confine.ExitFailure
	}
	return 0
}

func serve(args []string) error {
	var j job
	if len(args) != 1 || json.Unmarshal([]byte(args[0]), &j) != nil {
		return errors.New("expected one argument, a job in JSON")
	}
	if err := confine.Self(j.Limits); err != nil {
		return err
	}
	content, err := io.ReadAll(io.LimitReader(os.Stdin, hubv1.MaxConfigSize+1))
	if err != nil {
		return fmt.Errorf("read config: %w", err)
	}
	lints, err := check(j, string(content))
	if err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(lints)
}
