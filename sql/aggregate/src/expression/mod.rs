//! Keys, arguments and filters as a graph in which equal subexpressions are one node.
//!
//! `DataFusion` can evaluate any node from the arrays of its inputs. Most nodes also have a cheaper shortcut, which `step.rs`
//! tries first.
//!
//! `CASE`, `AND` and `OR` evaluate their operands only for some rows, but the graph evaluates operands for all rows. So a guard
//! node is placed above these expressions. If an operand fails, as `a / b` can in `CASE WHEN b > 0 THEN a / b END`, the guard
//! lets `DataFusion` evaluate the whole expression and uses that result.

mod arithmetic;
mod case;
mod grain;
mod step;
mod time;

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions};
use arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Result, internal_datafusion_err};
use datafusion::logical_expr::{Operator, Volatility};
use datafusion::physical_expr::expressions::{
    BinaryExpr, CaseExpr, CastExpr, Column, InListExpr, IsNotNullExpr, IsNullExpr, LikeExpr, Literal, NegativeExpr, NotExpr,
    TryCastExpr,
};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use datafusion::physical_expr_common::physical_expr::is_volatile;
use flightcache_datafusion::by_value::is_costly;
use flightcache_datafusion::checked::{Operation, as_binary};
use flightcache_datafusion::kernels::{is_kernel, with_kernels};

use self::arithmetic::{Arithmetic, Rescale, ToFloat};
use self::case::Case;
pub use self::grain::{Bucketed, Grain};
pub(crate) use self::step::{Caches, Step};
use self::time::Buckets;

/// Maximum number of subexpressions for which an expression is split into nodes. A larger expression becomes a single node, which
/// bounds the recursion depth and the number of vectors that a step keeps.
const MAX_EXPRESSION_NODES: usize = 200;
/// Size limit of the expression graph, in nodes. Beyond it, each new expression becomes one node, instead of one node per
/// subexpression.
const MAX_NODES: usize = 1000;

type Expr = Arc<dyn PhysicalExpr>;

/// An index into the graph's nodes. The first nodes are the input columns.
pub(crate) type NodeId = usize;

pub(crate) struct Graph {
    nodes: Vec<Node>,
    known: HashMap<(Vec<NodeId>, Expr), NodeId>,
    /// For each column, whether an expression uses it.
    is_read: Vec<bool>,
    is_immutable: bool,
}

struct Node {
    field: FieldRef,
    /// The expression that computes the node, or `None` for an input column.
    call: Option<Call>,
    shortcut: Shortcut,
}

/// An expression that is evaluated on the results of other nodes of the expression graph. Its input column `i` is the result of
/// the node `inputs[i]`.
pub(crate) struct Call {
    inputs: Vec<NodeId>,
    schema: SchemaRef,
    expr: Expr,
    /// The form of `expr` that is evaluated, which has the faster kernels.
    faster: Expr,
    /// Whether the call costs more than a look-up of its input, so that it pays to search the input for repeated values.
    is_costly: bool,
}

enum Shortcut {
    None,
    /// The expression is volatile, so it must be evaluated for each row.
    Volatile,
    /// The expression has the value of the given node. If that node fails, `DataFusion` evaluates the whole expression.
    Guard(NodeId),
    Arithmetic(Arithmetic),
    Rescale(Rescale),
    ToFloat(ToFloat),
    Case(Case),
    /// `AND` or `OR` of two nodes.
    Logic(Operator, NodeId, NodeId),
    Time(Buckets),
    /// A field of a struct, by its position.
    Field(usize),
}

/// The columns that an expression can refer to, and the node of the expression graph that supplies each column.
pub(crate) struct Scope {
    pub(crate) schema: SchemaRef,
    nodes: Vec<NodeId>,
}

impl From<(SchemaRef, Vec<NodeId>)> for Scope {
    fn from((schema, nodes): (SchemaRef, Vec<NodeId>)) -> Self {
        Self { schema, nodes }
    }
}

impl Graph {
    pub(crate) fn over(columns: SchemaRef) -> (Self, Scope) {
        let node = |field: &FieldRef| Node { field: Arc::clone(field), call: None, shortcut: Shortcut::None };
        let nodes: Vec<Node> = columns.fields().iter().map(node).collect();
        let scope = Scope { schema: columns, nodes: (0..nodes.len()).collect() };
        (Self { is_read: vec![false; nodes.len()], nodes, known: HashMap::new(), is_immutable: true }, scope)
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn reads(&self, column: usize) -> bool {
        self.is_read.get(column).is_some_and(|is_read| *is_read)
    }

    /// Returns whether any expression accesses a struct field of `column`.
    pub(crate) fn reads_fields(&self, column: usize) -> bool {
        let is_of_column = |node: &Node| node.call.as_ref().is_some_and(|call| call.inputs == [column]);
        self.nodes.iter().any(|node| matches!(node.shortcut, Shortcut::Field(_)) && is_of_column(node))
    }

    pub(crate) fn is_immutable(&self) -> bool {
        self.is_immutable
    }

    pub(crate) fn is_column(&self, node: NodeId) -> bool {
        self.nodes[node].call.is_none()
    }

    pub(crate) fn data_type(&self, node: NodeId) -> &DataType {
        self.nodes[node].field.data_type()
    }

    /// Returns the operand of `node` if the node is a cast.
    pub(crate) fn cast_operand(&self, node: NodeId) -> Option<NodeId> {
        let call = self.nodes[node].call.as_ref()?;
        call.expr.downcast_ref::<CastExpr>().filter(|cast| cast.expr().is::<Column>()).and(call.inputs.first().copied())
    }

    /// Adds an expression and returns its node. An equal expression that is already in the graph is reused.
    pub(crate) fn add(&mut self, expr: &Expr, scope: &Scope) -> Result<NodeId> {
        let mut size = 0;
        let mut is_lazy = false;
        expr.exists(|expr| {
            size += 1;
            is_lazy |= expr.is::<CaseExpr>() || logic_operator(expr).is_some();
            let call = expr.downcast_ref::<ScalarFunctionExpr>();
            self.is_immutable &= call.is_none_or(|call| call.fun().signature().volatility == Volatility::Immutable);
            Ok(false)
        })?;
        if is_volatile(expr) {
            self.is_immutable = false;
            let call = self.whole(expr, scope)?;
            self.nodes.push(Node { field: expr.return_field(&scope.schema)?, call: Some(call), shortcut: Shortcut::Volatile });
            return Ok(self.nodes.len() - 1);
        }
        if size > MAX_EXPRESSION_NODES || (size > 1 && self.nodes.len() > MAX_NODES) {
            return self.add_whole(expr, scope, Shortcut::None);
        }
        let node = self.add_parts(expr, scope)?;
        if is_lazy && has_columns(expr) { self.add_whole(expr, scope, Shortcut::Guard(node)) } else { Ok(node) }
    }

    fn add_parts(&mut self, expr: &Expr, scope: &Scope) -> Result<NodeId> {
        if let Some(column) = expr.downcast_ref::<Column>() {
            return self.column(column, scope);
        }
        if !has_columns(expr) || !is_divisible(expr) {
            return self.add_whole(expr, scope, Shortcut::None);
        }
        let mut inputs = Vec::new();
        let mut children = Vec::new();
        for child in expr.children() {
            // Constants stay in the expression: many functions take some arguments only as scalars.
            children.push(if has_columns(child) { input(self.add_parts(child, scope)?, &mut inputs) } else { Arc::clone(child) });
        }
        let call = self.call(inputs, Arc::clone(expr).with_new_children(children)?);
        let field = expr.return_field(&scope.schema)?;
        let shortcut = self.shortcut(expr, field.data_type(), scope, &call)?;
        Ok(self.insert(field, call, shortcut))
    }

    fn add_whole(&mut self, expr: &Expr, scope: &Scope, shortcut: Shortcut) -> Result<NodeId> {
        let call = self.whole(expr, scope)?;
        Ok(self.insert(expr.return_field(&scope.schema)?, call, shortcut))
    }

    /// Builds one call that evaluates all of `expr` from its input columns. Its subexpressions do not get their own nodes in
    /// the expression graph.
    pub(crate) fn whole(&mut self, expr: &Expr, scope: &Scope) -> Result<Call> {
        let mut inputs = Vec::new();
        let renumbered = Arc::clone(expr).transform_up(|expr| match expr.downcast_ref::<Column>() {
            Some(column) => Ok(Transformed::yes(input(self.column(column, scope)?, &mut inputs))),
            None => Ok(Transformed::no(expr)),
        })?;
        Ok(self.call(inputs, renumbered.data))
    }

    fn column(&mut self, column: &Column, scope: &Scope) -> Result<NodeId> {
        let node = *scope.nodes.get(column.index()).ok_or_else(|| internal_datafusion_err!("no column {column}"))?;
        if let Some(is_read) = self.is_read.get_mut(node) {
            *is_read = true;
        }
        Ok(node)
    }

    fn call(&self, inputs: Vec<NodeId>, expr: Expr) -> Call {
        let field =
            |(at, &node): (usize, &NodeId)| Field::clone(&self.nodes[node].field).with_name(at.to_string()).with_nullable(true);
        let schema = Arc::new(Schema::new(inputs.iter().enumerate().map(field).collect::<Vec<_>>()));
        let faster = with_kernels(&expr, &schema);
        let reads_text = schema.fields().iter().any(|field| field.data_type().is_string());
        let writes_text = expr.data_type(&schema).is_ok_and(|data_type| data_type.is_string());
        let is_costly = writes_text || (is_costly(&expr, &schema) && (reads_text || !is_kernel(&faster)));
        Call { inputs, schema, expr, faster, is_costly }
    }

    fn insert(&mut self, field: FieldRef, call: Call, shortcut: Shortcut) -> NodeId {
        *self.known.entry((call.inputs.clone(), Arc::clone(&call.expr))).or_insert_with(|| {
            self.nodes.push(Node { field, call: Some(call), shortcut });
            self.nodes.len() - 1
        })
    }

    fn shortcut(&mut self, expr: &Expr, data_type: &DataType, scope: &Scope, call: &Call) -> Result<Shortcut> {
        // Map each operand to a graph node. A column refers to one of the call's inputs, and anything else is a constant.
        let mut operand = |child: &Expr| match child.downcast_ref::<Column>() {
            Some(column) => Ok(call.inputs[column.index()]),
            None => self.add_whole(child, scope, Shortcut::None),
        };
        let shortcut = if let Some((operator, [left, right])) = as_binary(&call.expr) {
            let left = operand(left)?;
            let right = operand(right)?;
            let are_boolean = [left, right].iter().all(|&node| *self.data_type(node) == DataType::Boolean);
            match logic_operator(expr) {
                Some(operator) => are_boolean.then_some(Shortcut::Logic(operator, left, right)),
                None => Arithmetic::new(self, operator, left, right, data_type).map(Shortcut::Arithmetic),
            }
        } else if let Some(case) = call.expr.downcast_ref::<CaseExpr>().filter(|case| case.expr().is_none()) {
            let branches = case.when_then_expr().iter().map(|(when, then)| Ok((operand(when)?, operand(then)?)));
            let branches = branches.collect::<Result<Vec<_>>>()?;
            let otherwise = case.else_expr().map(&mut operand).transpose()?;
            Case::new(self, branches, otherwise, data_type).map(Shortcut::Case)
        } else if let [input] = call.inputs[..] {
            let from = self.data_type(input);
            let rescale = call.expr.is::<CastExpr>().then(|| Rescale::new(input, from, data_type)).flatten();
            let field = || field_position(&call.expr, from).map(Shortcut::Field);
            let to_float = || call.expr.is::<CastExpr>().then(|| ToFloat::new(input, from, data_type))?.map(Shortcut::ToFloat);
            let time = || Buckets::new(&call.expr, from).map(Shortcut::Time);
            rescale.map(Shortcut::Rescale).or_else(to_float).or_else(field).or_else(time)
        } else {
            None
        };
        Ok(shortcut.unwrap_or(Shortcut::None))
    }
}

impl Call {
    fn batch(&self, inputs: Vec<ArrayRef>, rows: usize) -> Result<RecordBatch> {
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        Ok(RecordBatch::try_new_with_options(Arc::clone(&self.schema), inputs, &options)?)
    }

    fn evaluate(&self, inputs: Vec<ArrayRef>, rows: usize) -> Result<ArrayRef> {
        self.faster.evaluate(&self.batch(inputs, rows)?)?.into_array_of_size(rows)
    }
}

/// Returns the column expression that refers to `node` among a call's `inputs`, and appends the node to `inputs` if it is
/// missing.
fn input(node: NodeId, inputs: &mut Vec<NodeId>) -> Expr {
    let at = inputs.iter().position(|&input| input == node).unwrap_or_else(|| {
        inputs.push(node);
        inputs.len() - 1
    });
    Arc::new(Column::new(&at.to_string(), at))
}

/// Returns the index of the struct field that `expr` accesses, if `expr` is a `get_field` call on a column of type `input`.
fn field_position(expr: &Expr, input: &DataType) -> Option<usize> {
    let call = expr.downcast_ref::<ScalarFunctionExpr>().filter(|call| call.name() == "get_field")?;
    let (DataType::Struct(fields), [column, name]) = (input, call.args()) else { return None };
    let name = name.downcast_ref::<Literal>().filter(|_| column.is::<Column>())?.value().try_as_str()??;
    fields.find(name).map(|(position, _)| position)
}

fn contains(expr: &Expr, test: &dyn Fn(&Expr) -> bool) -> bool {
    test(expr) || expr.children().into_iter().any(|child| contains(child, test))
}

fn has_columns(expr: &Expr) -> bool {
    contains(expr, &|expr| expr.is::<Column>())
}

fn logic_operator(expr: &Expr) -> Option<Operator> {
    expr.downcast_ref::<BinaryExpr>()
        .map(|binary| *binary.op())
        .filter(|operator| matches!(operator, Operator::And | Operator::Or))
}

/// Returns whether the children of an expression may be evaluated first, and for all rows.
fn is_divisible(expr: &Expr) -> bool {
    if let Some(case) = expr.downcast_ref::<CaseExpr>() {
        // Do not evaluate `CASE` branches with function calls for all rows: a call may be expensive, and few rows may take its
        // branch.
        let mut results = case.when_then_expr().iter().map(|(_, then)| then).chain(case.else_expr());
        let is_dear =
            |expr: &Expr| expr.is::<ScalarFunctionExpr>() && Operation::of_physical(expr).is_none() && has_columns(expr);
        return !results.any(|result| contains(result, &is_dear));
    }
    expr.is::<BinaryExpr>()
        || expr.is::<CastExpr>()
        || expr.is::<TryCastExpr>()
        || expr.is::<ScalarFunctionExpr>()
        || expr.is::<NotExpr>()
        || expr.is::<IsNullExpr>()
        || expr.is::<IsNotNullExpr>()
        || expr.is::<NegativeExpr>()
        || expr.is::<LikeExpr>()
        || expr.is::<InListExpr>()
}
