package resource

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"strconv"

	"github.com/danielgtaylor/huma/v2"
	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
)

const mergePatchType = "application/merge-patch+json"

// DryRunParams is embedded in the input of every write.
type DryRunParams struct {
	DryRun bool `query:"dryRun" doc:"Validate the request and report its effects in dryRun, but store nothing."`
}

// UpdateParams is embedded in the input of updates and patches.
type UpdateParams struct {
	DryRunParams
	Force bool `query:"force" doc:"Allow removing rezuscloud.io finalizers before their cleanup has finished. Requires the admin role."`
}

// Response is the output of a route that returns only a body.
type Response[B any] struct{ Body B }

type (
	createInput[S, T any] struct {
		DryRunParams
		Body meta.Resource[S, T]
	}
	updateInput[S, T any] struct {
		UpdateParams
		Body meta.Resource[S, T]
	}
	patchInput struct {
		UpdateParams
		RawBody []byte
	}
	// updateOf is the body of a status update, whose spec is ignored and so need not be valid.
	updateOf[T any]    meta.Resource[json.RawMessage, T]
	statusInput[T any] struct {
		DryRunParams
		Body updateOf[T]
	}
	deleteInput struct {
		DryRunParams
		ResourceVersion int64 `query:"resourceVersion" minimum:"0" doc:"Delete the object only if it has this version."`
	}
	writeOutput[S, T any] struct {
		Location string   `header:"Location" doc:"The path of the object, if the request created it."`
		Warning  []string `header:"Warning" doc:"Warnings about the accepted request."`
		Body     meta.Resource[S, T]
	}
)

// routes holds the handlers of one collection.
type routes[S, T any] struct {
	*collection
	def *Definition[S, T]
}

func (d *Definition[S, T]) register(c *collection) {
	r := routes[S, T]{c, d}
	for _, verb := range d.verbs() {
		switch verb {
		case meta.VerbList:
			handle(c, c.collectionOperation(http.MethodGet, "list"), r.list)
		case meta.VerbGet:
			handle(c, c.objectOperation(http.MethodGet, "get"), r.get)
		case meta.VerbWatch:
			c.registerWatches()
		case meta.VerbCreate:
			r.registerCreate()
		case meta.VerbUpdate:
			op := c.objectOperation(http.MethodPut, "update")
			op.Description = "Send the whole object with the resourceVersion that you read. The status is ignored."
			handle(c, op, r.update)
		case meta.VerbPatch:
			r.registerPatch()
		case meta.VerbDelete:
			r.registerDelete()
		case meta.VerbUpdateStatus:
			r.registerStatus()
		}
	}
}

func (r routes[S, T]) list(ctx context.Context, ref Ref, in *rest.ListInput) (*Response[meta.List[meta.Resource[S, T]]], error) {
	list, err := r.def.list(ctx, r.Store, ref.Parent, *in, r.reveals(ctx, r.Info))
	return &Response[meta.List[meta.Resource[S, T]]]{list}, err
}

func (r routes[S, T]) get(ctx context.Context, ref Ref, _ *struct{}) (*Response[meta.Resource[S, T]], error) {
	obj, err := r.def.read(ctx, r.Store, ref, r.reveals(ctx, r.Info))
	return &Response[meta.Resource[S, T]]{obj}, err
}

func (r routes[S, T]) request(ctx context.Context, ref Ref, p DryRunParams) Request {
	return Request{Ref: ref, DryRun: p.DryRun, kinds: r.kinds, limiter: r.limiter, reveal: r.reveals(ctx, r.Info)}
}

func (r routes[S, T]) registerCreate() {
	if r.secondary() {
		return
	}
	op := r.objectOperation(http.MethodPost, "create")
	op.Path = r.path()
	op.Status = http.StatusCreated
	op.Description = r.Description
	handle(r.collection, op, func(ctx context.Context, ref Ref, in *createInput[S, T]) (*writeOutput[S, T], error) {
		out, err := respond(r.def.Create(ctx, r.Store, r.request(ctx, ref, in.DryRunParams), &in.Body))
		if err == nil && !in.DryRun {
			out.Location = r.collectionPath(ref.Parent) + "/" + out.Body.Metadata.Name
		}
		return out, err
	})
}

func (r routes[S, T]) update(ctx context.Context, ref Ref, in *updateInput[S, T]) (*writeOutput[S, T], error) {
	req, err := r.updateRequest(ctx, ref, in.UpdateParams)
	if err != nil {
		return nil, err
	}
	return respond(r.def.Update(ctx, r.Store, req, &in.Body))
}

func (r routes[S, T]) updateRequest(ctx context.Context, ref Ref, p UpdateParams) (Request, error) {
	if p.Force && r.Authorize(ctx, rest.Admin) != nil {
		return Request{}, rest.InsufficientRole("force requires the admin role")
	}
	req := r.request(ctx, ref, p.DryRunParams)
	req.Force = p.Force
	return req, nil
}

func (r routes[S, T]) registerPatch() {
	op := r.objectOperation(http.MethodPatch, "patch")
	op.Consumes = mergePatchType
	op.Description = "Send a JSON merge patch (RFC 7386). If it sets metadata.resourceVersion, it applies only to that version."
	doc := handle(r.collection, op, func(ctx context.Context, ref Ref, in *patchInput) (*writeOutput[S, T], error) {
		req, err := r.updateRequest(ctx, ref, in.UpdateParams)
		if err != nil {
			return nil, err
		}
		return respond(r.def.patch(ctx, r.Store, req, in.RawBody))
	})
	doc.RequestBody.Content[mergePatchType].Schema = &huma.Schema{
		Type: huma.TypeObject, AdditionalProperties: true, Description: "The fields to change; null removes a field.",
	}
	doc.RequestBody.Content["application/json"] = doc.RequestBody.Content[mergePatchType]
}

func (r routes[S, T]) registerStatus() {
	op := r.objectOperation(http.MethodPut, "update")
	op.Path += "/status"
	op.ID += "-status"
	op.Summary += " status"
	op.Access = rest.Admin
	op.Description = "Only status and metadata.resourceVersion are used. Controllers overwrite the status with their next observation."
	handle(r.collection, op, func(ctx context.Context, ref Ref, in *statusInput[T]) (*writeOutput[S, T], error) {
		body := &meta.Resource[S, T]{APIVersion: in.Body.APIVersion, Kind: in.Body.Kind, Metadata: in.Body.Metadata, Status: in.Body.Status}
		return respond(r.def.updateStatus(ctx, r.Store, r.request(ctx, ref, in.DryRunParams), body))
	})
}

func (r routes[S, T]) registerDelete() {
	op := r.objectOperation(http.MethodDelete, "delete")
	op.Status = http.StatusOK
	op.Description = "An object with finalizers gets a metadata.deletionTimestamp and is removed once they are cleared."
	doc := handle(r.collection, op, func(ctx context.Context, ref Ref, in *deleteInput) (_ *writeOutput[S, T], err error) {
		req := r.request(ctx, ref, in.DryRunParams)
		req.ResourceVersion = in.ResourceVersion
		req.Flags = map[string]bool{}
		for name := range r.DeleteFlags {
			value := cmp.Or(rest.Request(ctx).URL.Query().Get(name), "false")
			if req.Flags[name], err = strconv.ParseBool(value); err != nil {
				return nil, Invalid(field.Invalid(field.NewPath(name), Truncate(value), "must be true or false"))
			}
		}
		for _, name := range append([]string{FlagForce}, r.AdminDeleteFlags...) {
			if req.Flags[name] && r.Authorize(ctx, rest.Admin) != nil {
				return nil, rest.InsufficientRole("%s requires the admin role", name)
			}
		}
		return respond(r.def.Delete(ctx, r.Store, req))
	})
	for _, name := range slices.Sorted(maps.Keys(r.DeleteFlags)) {
		doc.Parameters = append(doc.Parameters, &huma.Param{
			Name: name, In: "query", Description: r.DeleteFlags[name], Schema: &huma.Schema{Type: huma.TypeBoolean},
		})
	}
}

func respond[S, T any](result *Result[S, T], err error) (*writeOutput[S, T], error) {
	if err != nil {
		return nil, err
	}
	out := &writeOutput[S, T]{Body: result.Object}
	for _, text := range result.Warnings {
		out.Warning = append(out.Warning, "299 freehold "+strconv.Quote(text)) // RFC 7234, section 5.5
	}
	return out, nil
}
