package lint

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/confine"
)

// maxResultMiB fits maxLints messages of maxMessage bytes, fully escaped.
const maxResultMiB = 1

// runChild lints content in a new process. It returns an error only for failures that the config
// did not cause.
func runChild(ctx context.Context, command []string, j job, content string) ([]hubv1.Lint, error) {
	arg, err := json.Marshal(j)
	if err != nil {
		return nil, fmt.Errorf("encode job: %w", err)
	}
	result, err := confine.Run(ctx, append(slices.Clone(command), string(arg)), j.Limits, strings.NewReader(content), maxResultMiB)
	if exceeded, ok := errors.AsType[*confine.LimitError](err); ok {
		return reject("config is too complex: validating it %v", exceeded), nil
	}
	if crash, ok := errors.AsType[*confine.CrashError](err); ok {
		return reject("config crashed the linter: %.200s", crash.Cause), nil
	}
	if err != nil {
		return nil, err
	}
	var lints []hubv1.Lint
	if err := json.Unmarshal(result, &lints); err != nil {
		return nil, fmt.Errorf("decode result: %w", err)
	}
	return lints, nil
}
