package lua

import (
	"errors"
	"fmt"
	"strconv"

	"github.com/yuin/gopher-lua/ast"
)

// These are the names of the guard functions.
//
// The interpreter concatenates strings and grows tables without any limit: `s=s..s` reaches 256 MiB after 76
// instructions, and `t[6e7]=1` takes 1 GiB in one. The rewriter therefore replaces concatenations, table
// assignments and table constructors with calls to guard functions, which charge for the memory. A script
// cannot refer to the guards, because they are local variables whose names are not valid identifiers.
const (
	nameConcat = "(concat)" // concatenates all its arguments
	nameSet    = "(set)"    // arguments: table, key, value
	nameTable  = "(table)"  // arguments: table, number of named fields, then pairs of key and value
	// nameNumber converts an operand of a numeric for loop to a number, because the interpreter does not
	// accept strings there.
	nameNumber = "(number)"
)

var guardNames = []string{nameConcat, nameSet, nameTable, nameNumber}

// These limits protect the compiler. maxLevels limits the nesting of the syntax tree, because the compiler
// recurses for each level.
const (
	maxLevels = 200
	// maxFunctions limits the number of functions in a script, and thus the compiler's memory.
	maxFunctions = 1000
	// maxConstantSearch limits the compile time. The compiler searches a function's list of constants
	// linearly each time a constant is used. The value is the number of comparisons for 15,000 distinct
	// constants.
	maxConstantSearch = 15_000 * 15_000 / 2
	// pairsPerCall is the maximum number of computed keys that are passed to one call of the (table) guard.
	pairsAtOnce = 32
)

var (
	errLevels    = errors.New("chunk has too many syntax levels")
	errFunctions = fmt.Errorf("a script has at most %d functions", maxFunctions)
	errConstants = errors.New("too many different constants to compile quickly (about 15,000 in one function): pass the data in ARGV")
)

// insertGuards rewrites a parsed script to call the guard functions. The rewritten chunk expects the guards
// as its arguments, in the order of guardNames.
func guard(chunk []ast.Stmt) (out []ast.Stmt, err error) {
	defer func() {
		if r := recover(); r != nil {
			if r != errLevels && r != errFunctions && r != errConstants { //nolint:errorlint // they are thrown as they are
				panic(r)
			}
			err, _ = r.(error)
		}
	}()
	g := &guarding{constants: map[any]int{}}
	body := g.block(chunk)
	local := &ast.LocalAssignStmt{Names: guardNames, Exprs: []ast.Expr{&ast.Comma3Expr{}}}
	return append([]ast.Stmt{local}, body...), nil
}

// rewriter walks a syntax tree, inserts calls to the guard functions, and enforces the compiler's limits. It
// panics with an error when a limit is exceeded.
type guarding struct {
	level     int
	functions int // number of functions that enclose the current node
	all       int // number of functions seen so far

	constants   map[any]int // the current function's constants, with their positions in the compiler's list
	comparisons int         // estimated number of comparisons that the compiler needs to find constants
}

// countConstant adds the comparisons that the compiler needs to look up the constant in e, if e may contain
// one.
func (g *guarding) countConstant(e ast.Expr) {
	var constant any
	switch e := e.(type) {
	case *ast.NumberExpr:
		constant = e.Value
	case *ast.StringExpr:
		constant = e.Value
	case *ast.IdentExpr: // may be a global variable, whose name is a constant
		constant = e.Value
	case *ast.FuncCallExpr:
		constant = e.Method
	case *ast.ArithmeticOpExpr: // may be folded into a new numeric constant
		constant = e
	default:
		return
	}
	position, known := g.constants[constant]
	if !known {
		position = len(g.constants)
		g.constants[constant] = position
	}
	if g.comparisons += position; g.comparisons > maxConstantSearch {
		panic(errConstants)
	}
}

// enterLevel increments the nesting level, and returns a function that decrements it.
func (g *guarding) enter() func() {
	if g.level++; g.level > maxLevels {
		panic(errLevels)
	}
	return func() { g.level-- }
}

func (g *guarding) block(stmts []ast.Stmt) []ast.Stmt {
	defer g.enter()()
	for i, s := range stmts {
		stmts[i] = g.stmt(s)
	}
	return stmts
}

func (g *guarding) stmt(s ast.Stmt) ast.Stmt {
	switch s := s.(type) {
	case *ast.AssignStmt:
		return g.assign(s)
	case *ast.LocalAssignStmt:
		g.exprs(s.Exprs)
	case *ast.FuncCallStmt:
		s.Expr = g.expr(s.Expr)
	case *ast.DoBlockStmt:
		s.Stmts = g.block(s.Stmts)
	case *ast.WhileStmt:
		s.Condition, s.Stmts = g.expr(s.Condition), g.block(s.Stmts)
	case *ast.RepeatStmt:
		s.Condition, s.Stmts = g.expr(s.Condition), g.block(s.Stmts)
	case *ast.IfStmt:
		s.Condition, s.Then, s.Else = g.expr(s.Condition), g.block(s.Then), g.block(s.Else)
	case *ast.NumberForStmt:
		s.Init, s.Limit = g.number(s.Init), g.number(s.Limit)
		if s.Step != nil {
			s.Step = g.number(s.Step)
		}
		s.Stmts = g.block(s.Stmts)
	case *ast.GenericForStmt:
		g.exprs(s.Exprs)
		s.Stmts = g.block(s.Stmts)
	case *ast.FuncDefStmt:
		g.function(s.Func)
	case *ast.ReturnStmt:
		g.exprs(s.Exprs)
	}
	return s
}

func (g *guarding) number(e ast.Expr) ast.Expr {
	if _, is := e.(*ast.NumberExpr); is {
		return e
	}
	return call(nameNumber, e, single(g.expr(e)))
}

func (g *guarding) exprs(all []ast.Expr) {
	for i, e := range all {
		all[i] = g.expr(e)
	}
}

func (g *guarding) function(f *ast.FunctionExpr) {
	if g.all++; g.all > maxFunctions {
		panic(errFunctions)
	}
	g.functions++
	outer := g.constants
	g.constants = map[any]int{}
	f.Stmts = g.block(f.Stmts)
	g.constants = outer
	g.functions--
}

func (g *guarding) expr(e ast.Expr) ast.Expr {
	defer g.enter()()
	g.countConstant(e)
	switch e := e.(type) {
	case *ast.StringConcatOpExpr:
		return g.concat(e)
	case *ast.TableExpr:
		return g.table(e)
	case *ast.Comma3Expr:
		if g.functions == 0 { // "..." is nil at the top level: the script must not see the guards
			return at(&ast.NilExpr{}, e)
		}
	case *ast.AttrGetExpr:
		e.Object, e.Key = g.expr(e.Object), g.expr(e.Key)
	case *ast.FuncCallExpr:
		if e.Func != nil {
			e.Func = g.expr(e.Func)
		}
		if e.Receiver != nil {
			e.Receiver = g.expr(e.Receiver)
		}
		g.exprs(e.Args)
	case *ast.FunctionExpr:
		g.function(e)
	default:
		g.operands(e)
	}
	return e
}

func (g *guarding) operands(e ast.Expr) {
	switch e := e.(type) {
	case *ast.LogicalOpExpr:
		e.Lhs, e.Rhs = g.expr(e.Lhs), g.expr(e.Rhs)
	case *ast.RelationalOpExpr:
		e.Lhs, e.Rhs = g.expr(e.Lhs), g.expr(e.Rhs)
	case *ast.ArithmeticOpExpr:
		e.Lhs, e.Rhs = g.expr(e.Lhs), g.expr(e.Rhs)
	case *ast.UnaryMinusOpExpr:
		e.Expr = g.expr(e.Expr)
	case *ast.UnaryNotOpExpr:
		e.Expr = g.expr(e.Expr)
	case *ast.UnaryLenOpExpr:
		e.Expr = g.expr(e.Expr)
	}
}

// rewriteConcat replaces a chain of concatenations with one call of the (concat) guard. The parser represents
// a..b..c as a..(b..c).
func (g *guarding) concat(e *ast.StringConcatOpExpr) ast.Expr {
	var parts []ast.Expr
	var last ast.Expr = e
	for {
		c, more := last.(*ast.StringConcatOpExpr)
		if !more || len(parts) >= maxLevels {
			break
		}
		parts, last = append(parts, single(g.expr(c.Lhs))), c.Rhs
	}
	return call(nameConcat, e, append(parts, single(g.expr(last)))...)
}

// rewriteTable wraps a table constructor in calls of the (table) guard, which charges for the table. Fields
// with computed keys are moved out of the constructor, so that the guard can set them one by one.
func (g *guarding) table(e *ast.TableExpr) ast.Expr {
	var computed []ast.Expr
	var rest []*ast.Field
	named := 0
	for _, f := range e.Fields {
		f.Value = g.expr(f.Value)
		if _, name := f.Key.(*ast.StringExpr); f.Key == nil || name {
			if name {
				named++
				g.countConstant(f.Key)
			}
			rest = append(rest, f)
			continue
		}
		computed = append(computed, single(g.expr(f.Key)), single(f.Value))
	}
	e.Fields = rest
	out := call(nameTable, e, e, at(&ast.NumberExpr{Value: strconv.Itoa(named)}, e))
	for len(computed) > 0 {
		most := min(len(computed), 2*pairsAtOnce)
		args := append([]ast.Expr{out, at(&ast.NumberExpr{Value: "0"}, e)}, computed[:most]...)
		out, computed = call(nameTable, e, args...), computed[most:]
	}
	return out
}

// asTableField reports whether an assignment target is a table field, which must be assigned through the
// (set) guard.
func inTable(place ast.Expr) (at *ast.AttrGetExpr, ok bool) {
	at, ok = place.(*ast.AttrGetExpr)
	return at, ok
}

func (g *guarding) assign(s *ast.AssignStmt) ast.Stmt {
	guarded := false
	for i, place := range s.Lhs {
		s.Lhs[i] = g.expr(place)
		if _, is := inTable(place); is {
			guarded = true
		}
	}
	g.exprs(s.Rhs)
	switch {
	case !guarded:
		return s
	case len(s.Lhs) == 1:
		to, _ := inTable(s.Lhs[0])
		args := []ast.Expr{single(to.Object), single(to.Key)}
		for _, e := range s.Rhs {
			args = append(args, single(e))
		}
		return at(&ast.FuncCallStmt{Expr: call(nameSet, s, args...)}, s)
	}
	return several(s)
}

// rewriteMultiAssign rewrites an assignment with several targets. It evaluates all tables, keys and values
// into local variables before it stores any value.
func several(s *ast.AssignStmt) ast.Stmt {
	var names, values []string
	var exprs []ast.Expr
	var stores []ast.Stmt
	for i, place := range s.Lhs {
		n := strconv.Itoa(i)
		value := at(&ast.IdentExpr{Value: "(value " + n + ")"}, s)
		values = append(values, value.Value)
		to, is := inTable(place)
		if !is {
			stores = append(stores, at(&ast.AssignStmt{Lhs: []ast.Expr{place}, Rhs: []ast.Expr{value}}, s))
			continue
		}
		object, key := at(&ast.IdentExpr{Value: "(object " + n + ")"}, s), at(&ast.IdentExpr{Value: "(key " + n + ")"}, s)
		names = append(names, object.Value, key.Value)
		exprs = append(exprs, single(to.Object), single(to.Key))
		stores = append(stores, at(&ast.FuncCallStmt{Expr: call(nameSet, s, object, key, value)}, s))
	}
	first := at(&ast.LocalAssignStmt{Names: names, Exprs: exprs}, s)
	second := at(&ast.LocalAssignStmt{Names: values, Exprs: s.Rhs}, s)
	return at(&ast.DoBlockStmt{Stmts: append([]ast.Stmt{first, second}, stores...)}, s)
}

// singleValued truncates an expression that may yield several values to its first value.
func single(e ast.Expr) ast.Expr {
	switch e := e.(type) {
	case *ast.FuncCallExpr:
		e.AdjustRet = true
	case *ast.Comma3Expr:
		e.AdjustRet = true
	}
	return e
}

func call(name string, from ast.PositionHolder, args ...ast.Expr) *ast.FuncCallExpr {
	return at(&ast.FuncCallExpr{Func: at(&ast.IdentExpr{Value: name}, from), Args: args, AdjustRet: true}, from)
}

// withPosition copies the line numbers of an original node to a new node, so that error messages point to the
// right line.
func at[T ast.PositionHolder](node T, from ast.PositionHolder) T {
	node.SetLine(from.Line())
	node.SetLastLine(from.LastLine())
	return node
}
