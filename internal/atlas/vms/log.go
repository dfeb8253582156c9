package vms

import (
	"context"
	"strconv"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/kernel/rest"
)

type logInput struct {
	Name  string `path:"name" doc:"The name of the virtual machine."`
	After string `query:"after" doc:"The value of next in the previous page."`
	Tail  int    `query:"tail" default:"-1" doc:"Start this many lines before the end, or at the beginning if negative. Ignored with after."`
}

type logOutput struct{ Body atlasv1.VMLog }

func (s *routes) log(ctx context.Context, in *logInput) (*logOutput, error) {
	vm, host, err := s.find(ctx, in.Name)
	if err != nil {
		return nil, err
	}
	// Each host has its own log, so an offset applies only to the one that it came from.
	source := host.Name + "." + vm.Status.ID
	var offset int64
	if in.After != "" {
		number, previous, _ := strings.Cut(in.After, ".")
		offset, err = strconv.ParseInt(number, 10, 64)
		if err != nil || offset < 0 || previous == "" {
			return nil, rest.Invalid(rest.Cause{Field: "after", Message: "must be the value of next in an earlier response"})
		}
		if previous != source {
			offset = 0
		}
		in.Tail = -1
	}
	ctx, cancel := context.WithTimeout(ctx, hostTimeout)
	defer cancel()
	page, err := s.Connect(host).GetSerialLog(ctx, vm.Status.ID, offset, in.Tail)
	if err != nil {
		return nil, hostProblem(host, err)
	}
	return &logOutput{atlasv1.VMLog{
		Data: page.Data, Next: strconv.FormatInt(page.Next, 10) + "." + source, Remaining: page.Size - page.Next, Skipped: page.Skipped,
	}}, nil
}
