package openapi

import (
	"cmp"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"maps"
	"path"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// This file derives JSON schemas from Go types. It reads the source code, because reflection sees neither
// comments nor the unexported types of other packages.

const (
	module       = "github.com/starling-kv/starling/"
	schemaFolder = "node/api/schema"
)

// goPackage holds the declarations of a package that determine the JSON form of its types.
type goPackage struct {
	folder    string
	types     map[string]*ast.TypeSpec
	methods   map[string]bool     // such as "Text.MarshalJSON"
	constants map[string][]string // the values of string constants, by the name of their type
	imports   map[string]string   // folders by package name
}

func (g *generator) loadPackage(folder string) *goPackage {
	if p := g.packages[folder]; p != nil {
		return p
	}
	p := &goPackage{folder, map[string]*ast.TypeSpec{}, map[string]bool{}, map[string][]string{}, map[string]string{}}
	g.packages[folder] = p
	names, _ := filepath.Glob(filepath.Join("../../..", folder, "*.go"))
	for _, name := range names {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.ParseComments|parser.SkipObjectResolution)
		if err != nil {
			g.t.Fatal(err)
		}
		for _, decl := range file.Decls {
			p.addDeclaration(decl)
		}
	}
	return p
}

func (p *goPackage) addDeclaration(decl ast.Decl) {
	if f, isFunc := decl.(*ast.FuncDecl); isFunc {
		if f.Recv != nil {
			p.methods[strings.TrimPrefix(types.ExprString(f.Recv.List[0].Type), "*")+"."+f.Name.Name] = true
		}
		return
	}
	group := as[*ast.GenDecl](decl)
	for _, spec := range group.Specs {
		switch s := spec.(type) {
		case *ast.ImportSpec:
			folder := strings.TrimPrefix(strings.Trim(s.Path.Value, `"`), module)
			p.imports[path.Base(folder)] = folder
		case *ast.TypeSpec:
			if p.types[s.Name.Name] = s; s.Doc == nil {
				s.Doc = group.Doc
			}
		case *ast.ValueSpec:
			if group.Tok != token.CONST || s.Type == nil {
				continue
			}
			if text, err := strconv.Unquote(types.ExprString(s.Values[0])); err == nil {
				p.constants[types.ExprString(s.Type)] = append(p.constants[types.ExprString(s.Type)], text)
			}
		}
	}
}

// findType returns the declaration of a type that is written as FOLDER.NAME.
func (g *generator) findType(goType string) (*goPackage, *ast.TypeSpec) {
	folder, name, _ := strings.Cut(goType, ".")
	p := g.loadPackage(folder)
	if p.types[name] == nil {
		g.t.Fatalf("there is no Go type %s", goType)
	}
	return p, p.types[name]
}

// qualifyType returns the form FOLDER.NAME of a type name that is used in p.
func (p *goPackage) qualifyType(e ast.Expr) string {
	if pkg, name, isImported := strings.Cut(types.ExprString(e), "."); isImported {
		return p.imports[pkg] + "." + name
	}
	return p.folder + "." + types.ExprString(e)
}

// deriveSchema returns the schema of a named type. For a type with its own JSON encoding the schema is empty,
// and source.yaml must complete it.
func (g *generator) deriveSchema(goType string) object {
	p, spec := g.findType(goType)
	name, s, fields := spec.Name.Name, object{}, map[string]string{}
	st, isStruct := spec.Type.(*ast.StructType)
	switch {
	case p.methods[name+".MarshalJSON"]:
	case p.methods[name+".MarshalText"]:
		s["type"] = "string"
	case isStruct:
		s = object{"type": "object", "properties": object{}, "required": []string{}}
		g.addFields(s, p, st, fields)
	default:
		if s = g.deriveExpression(p, spec.Type); p.constants[name] != nil {
			s["enum"] = p.constants[name]
		}
	}
	if spec.Doc != nil {
		s["description"] = convertComment(typeSubject.ReplaceAllString(spec.Doc.Text(), ""), fields)
	}
	return s
}

// addFields adds the fields of a struct to the schema s, and records their JSON names by Go name.
func (g *generator) addFields(s object, p *goPackage, st *ast.StructType, names map[string]string) {
	comments := map[string]string{}
	for _, f := range st.Fields.List {
		var tag string
		if f.Tag != nil {
			tag = reflect.StructTag(strings.Trim(f.Tag.Value, "`")).Get("json")
		}
		name, options, _ := strings.Cut(tag, ",")
		if f.Names == nil && tag == "" {
			inner, spec := g.findType(p.qualifyType(f.Type))
			g.addFields(s, inner, as[*ast.StructType](spec.Type), names)
		}
		for _, id := range f.Names {
			if !id.IsExported() || name == "-" {
				continue
			}
			if names[id.Name] = name; name == "" {
				names[id.Name] = id.Name
			}
			var field object
			switch {
			case strings.HasSuffix(options, "string"):
				field = object{"type": "string"}
			case strings.Contains(options, "omit"):
				field = g.deriveExpression(p, f.Type)
			default:
				field, s["required"] = g.deriveNullable(p, f.Type), append(as[[]string](s["required"]), names[id.Name])
			}
			as[object](s["properties"])[names[id.Name]], comments[names[id.Name]] = field, cmp.Or(f.Comment, f.Doc).Text()
		}
	}
	for name, comment := range comments {
		if comment != "" {
			as[object](as[object](s["properties"])[name])["description"] = convertComment(comment, names)
		}
	}
}

// deriveNullable is like deriveExpression, but also allows null for pointers, slices and maps.
func (g *generator) deriveNullable(p *goPackage, e ast.Expr) object {
	s := g.deriveExpression(p, e)
	_, isPointer := e.(*ast.StarExpr)
	isContainer := s["type"] == "array" || s["type"] == "object" || s["contentEncoding"] != nil
	switch {
	case isPointer && s["$ref"] != nil:
		return object{"anyOf": []any{s, object{"type": "null"}}}
	case isPointer || isContainer:
		s["type"] = []any{s["type"], "null"}
	}
	return s
}

// basicSchemas has the schemas of the types that need no component of their own.
var basicSchemas = map[string]object{
	"any": {}, "json.RawMessage": {}, "rawJSON": {}, "bool": {"type": "boolean"}, "string": {"type": "string"},
	"[]byte": {"type": "string", "contentEncoding": "base64"}, "time.Time": {"type": "string", "format": "date-time"},
	"float32": {"type": "number"}, "float64": {"type": "number", "format": "double"},
	"int": {"type": "integer", "format": "int64"}, "int64": {"type": "integer", "format": "int64"},
	"uint8": {"type": "integer"}, "uint16": {"type": "integer"}, "int32": {"type": "integer"},
	"uint32": {"type": "integer", "format": "int64"}, "uint64": {"type": "integer", "format": "uint64"},
	"time.Duration": {"type": "integer", "format": "int64"},
}

// deriveExpression returns the schema of a type that is used in p.
func (g *generator) deriveExpression(p *goPackage, e ast.Expr) object {
	if s, found := basicSchemas[types.ExprString(e)]; found {
		return maps.Clone(s)
	}
	switch e := e.(type) {
	case *ast.StarExpr:
		return g.deriveExpression(p, e.X)
	case *ast.ArrayType:
		return object{"type": "array", "items": g.deriveNullable(p, e.Elt)}
	case *ast.MapType:
		return object{"type": "object", "additionalProperties": g.deriveNullable(p, e.Value)}
	}
	goType := p.qualifyType(e)
	defined := as[object](g.components["schemas"])
	owner, spec := g.findType(goType)
	name := spec.Name.Name
	// A type of package schema has a component of the same name. Other components may be variants of that type.
	for _, component := range slices.Sorted(maps.Keys(defined)) {
		if as[object](defined[component])["go"] == goType && (owner.folder != schemaFolder || component == name) {
			return as[object](g.expandSchema(component))
		}
	}
	if owner.methods[name+".MarshalJSON"] {
		g.t.Fatalf("%s has its own JSON encoding: describe it in a schema in source.yaml", goType)
	}
	if _, isStruct := spec.Type.(*ast.StructType); !isStruct || owner.methods[name+".MarshalText"] {
		s := g.deriveSchema(goType)
		delete(s, "description")
		return s
	}
	if owner.folder != schemaFolder {
		name = capitalize(path.Base(owner.folder)) + capitalize(name)
	}
	if defined[name] != nil {
		g.t.Fatalf("the schema %s in source.yaml has the name that %s needs: rename it", name, goType)
	}
	return g.defineSchema(name, object{"go": goType})
}

var (
	typeSubject = regexp.MustCompile(`^(An? )?\w+ is `)
	goName      = regexp.MustCompile(`\b([A-Z]\w*|nil)\b`)
	docLink     = regexp.MustCompile(`\[([\w.]{2,})\]`)
)

// convertComment turns a Go comment into a description, in which fields have their JSON names.
func convertComment(comment string, fields map[string]string) string {
	text := docLink.ReplaceAllString(strings.Join(strings.Fields(comment), " "), "$1")
	text = goName.ReplaceAllStringFunc(text, func(word string) string {
		switch {
		case word == "nil":
			return "null or absent"
		case fields[word] != "":
			return "`" + fields[word] + "`"
		}
		return word
	})
	return capitalize(strings.TrimSuffix(text, ".")) + "."
}

func capitalize(s string) string { return strings.ToUpper(s[:1]) + s[1:] }
