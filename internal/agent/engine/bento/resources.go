package bento

import (
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
)

var resourceFields = []string{"cache_resources", "input_resources", "output_resources", "processor_resources", "rate_limit_resources"}

// mergeResources adds the resources of a config's further documents to root. Each document is what
// Bento accepts as a resource file. The nodes keep their positions, and the linter finds duplicate labels.
func mergeResources(root *yaml.Node, documents []*yaml.Node) []hubv1.Lint {
	p := &pipeline{root: root}
	for _, document := range documents {
		normalize(document)
		if document.Kind != yaml.MappingNode {
			p.errorf(document, "a resource file must be an object with fields such as cache_resources")
			continue
		}
		for pair := range slices.Chunk(document.Content, 2) {
			p.addResources(pair[0], pair[1])
		}
	}
	return p.lints
}

func (p *pipeline) addResources(key, list *yaml.Node) {
	switch existing := lookup(p.root, key.Value); {
	case key.Value == "tests":
		// Only "bento test" uses them.
	case !slices.Contains(resourceFields, key.Value):
		if list.Anchor == "" { // like Bento, allow any field that defines an anchor
			p.errorf(key, "%.100s is not allowed in a resource file, or after ---: use %s", key.Value, strings.Join(resourceFields, ", "))
		}
	case list.Tag == "!!null":
	case list.Kind != yaml.SequenceNode:
		p.errorf(list, "%s must be a list", key.Value)
	case existing == nil || existing.Tag == "!!null":
		remove(p.root, key.Value)
		p.root.Content = append(p.root.Content, key, list)
	case existing.Kind != yaml.SequenceNode:
		p.errorf(existing, "%s must be a list", key.Value)
	default:
		existing.Content = append(existing.Content, list.Content...)
	}
}
