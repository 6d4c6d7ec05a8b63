//! Macros for the methods of `DataFusion`'s traits that all our rules, nodes, functions and operators implement in the same way.

/// Gives an `OptimizerRule` its name, and has `DataFusion` apply the rule to each node, from the leaves up.
#[macro_export]
macro_rules! bottom_up_rule {
    ($name:literal) => {
        fn name(&self) -> &'static str {
            $name
        }

        fn apply_order(&self) -> Option<datafusion::optimizer::ApplyOrder> {
            Some(datafusion::optimizer::ApplyOrder::BottomUp)
        }
    };
}

/// Gives a `ScalarUDFImpl` its name, the signature in one of its fields, and a result type that depends on no argument.
#[macro_export]
macro_rules! fixed_type_function {
    ($name:literal, self.$signature:tt, $result:expr) => {
        fn name(&self) -> &'static str {
            $name
        }

        fn signature(&self) -> &Signature {
            &self.$signature
        }

        fn return_type(&self, _: &[DataType]) -> datafusion::common::Result<DataType> {
            Ok($result)
        }
    };
}

/// Describes a `UserDefinedLogicalNodeCore` that has no expressions, and the schema of the plan in one of its fields. The closure
/// copies the node onto another input.
#[macro_export]
macro_rules! single_input_node {
    ($name:literal, self.$field:tt, |$node:pat_param, $input:ident| $copy:expr) => {
        fn name(&self) -> &'static str {
            $name
        }

        fn inputs(&self) -> Vec<&LogicalPlan> {
            vec![&self.$field]
        }

        fn schema(&self) -> &datafusion::common::DFSchemaRef {
            self.$field.schema()
        }

        fn expressions(&self) -> Vec<datafusion::prelude::Expr> {
            Vec::new()
        }

        fn with_exprs_and_inputs(&self, _: Vec<datafusion::prelude::Expr>, inputs: Vec<LogicalPlan>) -> Result<Self> {
            let $node = self;
            let [$input] =
                <[_; 1]>::try_from(inputs).or_else(|_| datafusion::common::internal_err!("{} takes one input", $name))?;
            Ok($copy)
        }
    };
}

/// Describes an `ExecutionPlan` that has no expressions, and reads the plan in its field `input`. The closure copies the operator
/// onto another input. If a name is given, the operator has that name and the properties of its input.
#[macro_export]
macro_rules! single_input_operator {
    (|$operator:pat_param, $input:ident| $copy:expr) => {
        fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
            vec![&self.input]
        }

        fn apply_expressions(
            &self,
            _: &mut dyn FnMut(&datafusion::physical_expr::PhysicalExprRef) -> Result<datafusion::common::tree_node::TreeNodeRecursion>,
        ) -> Result<datafusion::common::tree_node::TreeNodeRecursion> {
            Ok(datafusion::common::tree_node::TreeNodeRecursion::Continue)
        }

        fn with_new_children(self: Arc<Self>, inputs: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
            let $operator = &*self;
            let [$input] = <[_; 1]>::try_from(inputs).or_else(|_| datafusion::common::internal_err!("{} takes one input", self.name()))?;
            Ok($copy)
        }
    };
    ($name:literal, $($copy:tt)+) => {
        $crate::single_input_operator!($($copy)+);

        fn name(&self) -> &'static str {
            $name
        }

        fn properties(&self) -> &Arc<datafusion::physical_plan::PlanProperties> {
            self.input.properties()
        }
    };
}

/// Has `EXPLAIN` show an `ExecutionPlan` by its name alone.
#[macro_export]
macro_rules! shown_by_name {
    ($operator:ty) => {
        impl datafusion::physical_plan::DisplayAs for $operator {
            fn fmt_as(
                &self,
                _: datafusion::physical_plan::DisplayFormatType,
                f: &mut std::fmt::Formatter<'_>,
            ) -> std::fmt::Result {
                f.write_str(datafusion::physical_plan::ExecutionPlan::name(self))
            }
        }
    };
}

/// Implements `PartialEq`, `Eq` and `Hash` through a key, which the closure borrows from a value.
#[macro_export]
macro_rules! identified_by {
    ($type:ty, |$value:ident| $key:expr) => {
        impl PartialEq for $type {
            fn eq(&self, other: &Self) -> bool {
                let $value = self;
                let own = $key;
                let $value = other;
                PartialEq::eq(&own, &$key)
            }
        }

        impl Eq for $type {}

        impl std::hash::Hash for $type {
            fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
                let $value = self;
                std::hash::Hash::hash(&$key, state);
            }
        }
    };
}
