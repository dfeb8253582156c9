package rest

import (
	"encoding/json"
	"reflect"
	"testing"
)

func TestNullableReferences(t *testing.T) {
	type Part struct{}
	type Base struct {
		Promoted *Part `json:"promoted"`
	}
	type Whole struct {
		Base
		Pointer   *Part `json:"pointer"`
		Value     Part  `json:"value"`
		OmitEmpty *Part `json:"omitEmpty,omitempty"`
		OmitZero  *Part `json:"omitZero,omitzero"`
		Required  *Part `json:"required" required:"true"`
	}
	registry := newDocument(Config{}).Components.Schemas
	whole := registry.Schema(reflect.TypeFor[Whole](), false, "")
	data, err := json.Marshal(registry)
	if err != nil {
		t.Fatal(err)
	}
	var rendered map[string]struct{ Properties map[string]json.RawMessage }
	if err := json.Unmarshal(data, &rendered); err != nil {
		t.Fatal(err)
	}
	const plain = `{"$ref":"#/components/schemas/Part"}`
	const nullable = `{"oneOf":[` + plain + `,{"type":"null"}]}`
	for name, want := range map[string]string{
		"pointer": nullable, "promoted": nullable,
		"value": plain, "omitEmpty": plain, "omitZero": plain, "required": plain,
	} {
		if got := string(rendered["Whole"].Properties[name]); got != want {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
		if whole.Properties[name].Ref == "" {
			t.Errorf("%s: rendering changed the schema in memory", name)
		}
	}
}
