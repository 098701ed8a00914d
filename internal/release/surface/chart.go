package surface

import (
	"encoding/json"
	"fmt"
	"strings"
)

// jsonSchema is the subset of JSON Schema that the Helm chart uses for names and types.
type jsonSchema struct {
	Ref         string                `json:"$ref"`
	Definitions map[string]jsonSchema `json:"definitions"`
	Type        string                `json:"type"`
	Enum        []json.RawMessage     `json:"enum"`
	Properties  map[string]jsonSchema `json:"properties"`
	Items       *jsonSchema           `json:"items"`
}

// Chart returns the surface of a Helm chart's values, given its values.schema.json.
func Chart(schema []byte) (Surface, error) {
	var root jsonSchema
	if err := json.Unmarshal(schema, &root); err != nil {
		return Surface{}, fmt.Errorf("read the schema of the chart: %w", err)
	}
	s := New()
	return s, s.addChartValue("values", root, root.Definitions)
}

func (s Surface) addChartValue(path string, value jsonSchema, definitions map[string]jsonSchema) error {
	const maxPath = 1000 // only a recursive definition reaches this length
	if ref := value.Ref; ref != "" {
		var ok bool
		value, ok = definitions[strings.TrimPrefix(ref, "#/definitions/")]
		if !ok || value.Ref != "" || len(path) > maxPath {
			return fmt.Errorf("read the schema of the chart: cannot resolve %s", ref)
		}
	}

	s.Offers[path] = value.Type
	for _, choice := range value.Enum {
		s.Offers[path+" = "+string(choice)] = ""
	}
	for name, property := range value.Properties {
		if err := s.addChartValue(path+"."+name, property, definitions); err != nil {
			return err
		}
	}

	if value.Items != nil {
		return s.addChartValue(path+"[]", *value.Items, definitions)
	}
	return nil
}
