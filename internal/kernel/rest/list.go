package rest

import (
	"fmt"

	"k8s.io/apimachinery/pkg/labels"
)

// MaxListBytes limits the stored size of the objects in one response. A page of large objects
// therefore has fewer items than its limit.
const MaxListBytes = 2 << 20

// listInput is implemented by the inputs of operations that read many objects.
type listInput interface{ isList() }

func (Page) isList()         {}
func (NumberedPage) isList() {}
func (WatchInput) isList()   {}

// Page holds the offset and limit parameters of a list. Embed it in the operation's input.
type Page struct {
	Offset int `query:"offset" minimum:"0" default:"0" doc:"Number of matching objects to skip."`
	Limit  int `query:"limit" minimum:"1" maximum:"500" default:"50" doc:"Maximum number of objects to return. A page of large objects may have fewer."`
}

// Selectors holds the label selector parameters of a list or watch.
type Selectors struct {
	LabelSelector []string `query:"labelSelector,explode" doc:"Kubernetes label selector. If repeated, all must match."`
}

// Selector returns the conjunction of the selectors, which matches everything if there are none.
// The error is a *Problem that names the parameter.
func (s Selectors) Selector() (labels.Selector, error) {
	joined := labels.Everything()
	var causes []Cause
	for i, text := range s.LabelSelector {
		parsed, err := labels.Parse(text)
		if err != nil {
			field := "labelSelector"
			if len(s.LabelSelector) > 1 {
				field = fmt.Sprintf("labelSelector[%d]", i)
			}
			causes = append(causes, Cause{Field: field, Message: err.Error()})
			continue
		}
		requirements, _ := parsed.Requirements()
		joined = joined.Add(requirements...)
	}
	if p := Invalid(causes...); p != nil {
		return nil, p
	}
	return joined, nil
}

// ListInput is the usual input of a list: a page and label selectors.
type ListInput struct {
	Page
	Selectors
}

// MaxPageSize caps the page size of a [NumberedPage].
const MaxPageSize = 100

// NumberedPage holds the parameters of a list that is paginated by page number.
type NumberedPage struct {
	Page     int `query:"page" minimum:"1" maximum:"1000000000" default:"1" doc:"Page number, starting at 1."`
	PageSize int `query:"page_size" minimum:"1" default:"50" doc:"Number of items per page, capped at 100."`
}

// Bounds returns the page as an offset and a limit of at most [MaxPageSize].
func (n NumberedPage) Bounds() (offset, limit int) {
	limit = min(n.PageSize, MaxPageSize)
	return (n.Page - 1) * limit, limit
}
