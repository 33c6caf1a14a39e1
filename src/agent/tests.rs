//! Tests of whole agents that belong to no single feature.

mod output;
