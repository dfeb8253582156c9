// Package style checks the rules for non-test code that no linter has. See CONTRIBUTING.md.
package style

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"strings"
	"testing"
)

func TestSource(t *testing.T) {
	for _, dir := range []string{"api", "bench", "client", "cmd", "internal", "test", "tools"} {
		err := filepath.WalkDir(filepath.Join("../..", dir), func(path string, entry fs.DirEntry, err error) error {
			if err != nil {
				return err
			}
			if entry.IsDir() && entry.Name() == "node_modules" {
				return fs.SkipDir
			}
			if strings.HasSuffix(path, ".go") && !strings.HasSuffix(path, "_test.go") {
				for _, problem := range check(t, path, nil) {
					t.Error(problem)
				}
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
}

func TestRules(t *testing.T) {
	for statement, want := range map[string]int{
		"x = a || b && c":                1,
		"x = a || (b && c)":              0,
		"if sent = done; ok {}":          1,
		"if n--; n == 0 {}":              1,
		"switch f(); {}":                 1,
		"if v, ok := m[k]; ok {}":        0,
		"if v, err = f(); err != nil {}": 0,
	} {
		if got := check(t, "x.go", "package x; func f() {"+statement+"}"); len(got) != want {
			t.Errorf("%s: got %q, want %d problems", statement, got, want)
		}
	}
}

// check returns the problems in source or, if that is nil, in the file at path.
func check(t *testing.T, path string, source any) (problems []string) {
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, path, source, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	report := func(node ast.Node, message string) {
		problems = append(problems, files.Position(node.Pos()).String()+": "+message)
	}
	for node := range ast.Preorder(file) {
		var header ast.Stmt
		switch node := node.(type) {
		case *ast.IfStmt:
			header = node.Init
		case *ast.SwitchStmt:
			header = node.Init
		case *ast.BinaryExpr:
			if node.Op == token.LOR && (isAnd(node.X) || isAnd(node.Y)) {
				report(node, "&& and || are mixed; name the parts, or add parentheses")
			}
		}
		if header != nil && !allowedInHeader(header) {
			report(header, "move this statement to its own line")
		}
	}
	return problems
}

func isAnd(expr ast.Expr) bool {
	binary, ok := expr.(*ast.BinaryExpr)
	return ok && binary.Op == token.LAND
}

// allowedInHeader reports whether a statement declares variables or assigns an error.
func allowedInHeader(statement ast.Stmt) bool {
	assignment, ok := statement.(*ast.AssignStmt)
	if !ok {
		return false
	}
	if assignment.Tok == token.DEFINE {
		return true
	}
	last, ok := assignment.Lhs[len(assignment.Lhs)-1].(*ast.Ident)
	return ok && (last.Name == "err" || strings.HasSuffix(last.Name, "Err"))
}
