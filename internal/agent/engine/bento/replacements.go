package bento

import (
	"errors"
	"fmt"

	"github.com/warpstreamlabs/bento/public/service"
)

// registerReplacements overrides some of Bento's components with ones that have the same names and
// fields. Each says why it exists.
func (h *host) registerReplacements(env *service.Environment) error {
	return errors.Join(
		registerFileTail(env, h.job.StateDir, h.monitor.noteLoss),
		registerMetricProcessor(env, &h.series, h.redactor.Redact),
		registerMongoInput(env),
		registerOpenSearch(env),
	)
}

// copySpec returns the fields of the component that get finds under name.
func copySpec(get func(string) (*service.ConfigView, bool), name string) (*service.ConfigSpec, error) {
	original, ok := get(name)
	if !ok {
		return nil, fmt.Errorf("component %s is not registered", name)
	}
	spec := service.NewConfigSpec()
	fields, err := original.FormatJSON()
	if err == nil {
		err = spec.EncodeJSON(fields)
	}
	if err != nil {
		return nil, fmt.Errorf("copy the fields of %s: %w", name, err)
	}
	return spec, nil
}

// getField returns the value of a field, and adds any error to errs.
func getField[T any](errs *error, get func(...string) (T, error), path ...string) T {
	v, err := get(path...)
	*errs = errors.Join(*errs, err)
	return v
}

// checkReplacements reports the settings with which a replaced component would fail to start.
func (p *pipeline) checkReplacements() {
	tailed := map[string]bool{}
	for _, c := range p.components {
		switch c.name {
		case "file_tail":
			p.checkFileTail(c, tailed)
		case "metric":
			p.checkMetric(c)
		case "opensearch":
			if n := lookup(lookup(c.config, "aws"), "enabled"); n != nil && n.Value == "true" && !p.unchecked[n] {
				p.errorf(n, "%v", errOpenSearchAWS)
			}
		}
	}
}
